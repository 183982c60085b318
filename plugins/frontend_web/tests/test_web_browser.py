"""The page in a real browser, with real sheep."""

from __future__ import annotations

import json
import re
import shutil
from urllib.parse import quote

import pytest

from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes]
TOKEN = "correct horse battery staple"
CHROMIUM = shutil.which("chromium")
MARKUP = '"><img src=x onerror=alert(1)> \u202e&amp;'
WAIT_MS = 30_000


@pytest.fixture(scope="module")
def browser():
    """Debian's Chromium; it reaches nothing but this host."""
    if CHROMIUM is None:
        missing_service("no chromium here (Debian: apt-get install chromium)")
    playwright = pytest.importorskip("playwright.sync_api")
    with playwright.sync_playwright() as driver:
        rules = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        program = driver.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", rules])
        yield program
        program.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three sheep, each with a page."""
    secret = tmp_path_factory.mktemp("web") / "token"
    secret.write_text(TOKEN)
    with SheepCluster(3, options=("--web", f"127.0.0.1:0,token-file={secret}"), nbd=True, copies=2) as sheep:
        sheep.format()
        yield sheep


def address(sheep, since=0):
    """Where its page is."""
    found = []

    def said():
        found[:] = re.findall(rb"the web page is at (\S+)", sheep.log_since(since))
        return found

    wait_until(said, "the web page")
    return found[-1].decode()


@pytest.fixture
def open_page(browser):
    """``page = open_page(url, …)``: a fresh browser; whatever its console complains of fails the test."""
    contexts, complaints = [], []

    def open_one(url, **options):
        context = browser.new_context(**options)
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(WAIT_MS)
        page.on("console", lambda message: complaints.append(message.text) if message.type == "error" else None)
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("dialog", lambda dialog: complaints.append(f"dialog {dialog.message}"))
        page.goto(url)
        return page

    open_one.complaints = complaints
    yield open_one
    for context in contexts:
        context.close()
    assert complaints == []


def fill(page, field, text):
    """Typed into the field that has the focus, which must be this one; then Enter."""
    page.locator(f"#{field}:focus").wait_for()
    page.keyboard.press("Control+A")
    page.keyboard.insert_text(text)
    page.keyboard.press("Enter")


def log_in(page):
    """From whatever page."""
    page.get_by_role("link", name="Log in").press("Enter")
    fill(page, "token", TOKEN)
    page.get_by_role("button", name="Log out").wait_for()


NARROW = {"width": 360, "height": 700}


def choose(page, link):
    """By keyboard."""
    page.get_by_role("link", name=link, exact=True).first.press("Enter")


def said(page, words):
    """The page tells of what was done, and is no wider than the screen."""
    page.get_by_role("status").filter(has_text=words).wait_for()
    assert page.locator("main").bounding_box()["width"] <= NARROW["width"]


def create(page, name):
    choose(page, "New volume")
    page.locator("#name:focus").wait_for()
    page.keyboard.insert_text(name)
    page.keyboard.press("Tab")
    fill(page, "size", "64M")
    said(page, "was created, with 64 MB")


def volumes(cluster):
    """Name, snapshot and size of each, as dog tells it."""
    vdis = json.loads(cluster.dog("vdi", "list", "--json").stdout)
    return sorted((vdi["name"], vdi["tag"], vdi["size"] >> 20) for vdi in vdis)


@pytest.mark.slow
def test_every_action_by_keyboard(cluster, open_page):
    """All that can be done is done with the keyboard alone, on a narrow screen, to a volume named like markup."""
    shown = MARKUP.replace("\u202e", "\\u202e")
    where = address(cluster.sheep[0])
    page = open_page(where, viewport=NARROW, color_scheme="dark")
    log_in(page)
    create(page, MARKUP)
    choose(page, "Take snapshot")
    fill(page, "tag", "first")
    said(page, "Snapshot first was taken")
    choose(page, "Resize")
    fill(page, "size", "+64M")
    said(page, "was resized to 128 MB")
    choose(page, "New volume from first")
    fill(page, "name", "twin")
    said(page, "twin was created")
    page.goto(f"{where}volume?name={quote(MARKUP)}")
    choose(page, "Roll back to first")
    fill(page, "confirm", shown)
    said(page, "was rolled back to the snapshot")
    choose(page, "Delete")
    fill(page, "confirm", shown)
    said(page, "was deleted")

    assert volumes(cluster) == [(MARKUP, "first", 64), ("twin", "", 64)]


def test_without_script(cluster, open_page):
    """Reading and actions also work in a browser without scripts."""
    before = volumes(cluster)
    page = open_page(address(cluster.sheep[1]), java_script_enabled=False, viewport=NARROW)
    healthy = page.get_by_text("The cluster is healthy.")
    # Without script the page keeps what it saw first, and a stalled sheep makes the cluster degraded for a moment.
    wait_until(lambda: healthy.is_visible() or (page.reload() and healthy.is_visible()), "a healthy cluster")
    log_in(page)
    create(page, "plain")
    choose(page, "Delete")
    fill(page, "confirm", "plain")
    said(page, "plain was deleted")

    assert volumes(cluster) == before


@pytest.mark.slow
def test_a_host_dies_and_returns(cluster, open_page):
    """An open page shows the loss of a host, the recovery and its return, without a reload."""
    page = open_page(address(cluster.sheep[0]))
    page.get_by_role("region", name="Health").get_by_text("The cluster is healthy.").wait_for()
    cluster.kill(2)
    page.get_by_text("The cluster is degraded.").or_(page.get_by_text("2 sheep · epoch 2")).first.wait_for()
    page.get_by_text("2 sheep").wait_for()
    cluster.restart(2)
    page.get_by_text("3 sheep").wait_for()
    page.get_by_role("region", name="Health").get_by_text("The cluster is healthy.").wait_for()

    assert page.title() == "Healthy · Sheepdog"


@pytest.mark.slow
def test_its_own_sheep_dies(cluster, open_page):
    """The page says since when it knows nothing, keeps what it knows, and finds back by itself."""
    sheep = cluster.sheep[1]
    where = address(sheep)
    page = open_page(where)
    page.get_by_text("3 sheep").wait_for()
    cluster.pause(1)
    page.get_by_role("alert").filter(has_text="has not answered since").wait_for()
    assert page.get_by_text("3 sheep").is_visible()
    cluster.resume(1)
    page.locator("#lost").wait_for(state="hidden")
    open_page.complaints.clear()  # the browser tells of connections that broke
