"""The installation that the README describes, as an operator uses it: on devices, and with every plugin turned on.

It has one distribution and no test tools, and the checkout that it was made from is gone. The tests share one cluster.
"""

import http.client
import http.server
import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import loop_disk
import pytest
from installing import CHECKOUT, ENVIRONMENT, Installation, copy_checkout, run
from message_servers import web_server
from tests.support.nvme_host import HOST_NQN, NvmeHost

from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

MiB = 1 << 20
WAIT_S = 240
IMAGE = random.Random(5).randbytes(5 * MiB)
NOBODY = 65534
FRONT_ENDS = """\
rest = "7080"
web = "8080"
metrics = "9540"
http = "port=8000,swift,s3"
traces = "http://127.0.0.1:4318,every=1"
"""


class Site:
    """Hosts in network namespaces. They share the mounts of the test, as the programs of a real host share its own."""

    def __init__(self, wires, base, programs, stack):
        self.wires, self.base, self.programs, self.stack = wires, base, programs, stack
        self.spans = []

    def config(self, host):
        return self.base / f"{host}.etc" / "sheep.toml"

    def run(self, host, line, code=0, typed=""):
        """The output of a command line, which has to end with the code unless that is ``None``."""
        environment = {
            **ENVIRONMENT, "PATH": f"{self.programs}:/usr/sbin:/usr/bin:/sbin:/bin",
            "SHEEPDOG_CONFIG": str(self.config(host)), "LIBMOUNT_FSTAB": str(self.base / "fstab"),
        }  # fmt: skip
        command = ["nsenter", f"--net={network.NAMESPACES / self.wires.namespace(host)}", "sh", "-c", line]
        done = subprocess.run(
            command, env=environment, cwd=self.base, input=typed, capture_output=True, text=True, timeout=WAIT_S,
            umask=0o022, check=False,
        )  # fmt: skip
        assert code in (None, done.returncode), f"host {host}: {line}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def device(self, name):
        """A blank loop device."""
        with open(self.base / name, "wb") as file:
            file.truncate(600 * MiB)
        path = run("losetup", "--find", "--show", file.name, cwd=self.base).strip()
        self.stack.callback(subprocess.run, ["losetup", "--detach", path], check=False)
        return path

    def ask(self, port, path, method="GET", body=None, host=0, **headers):
        """The status, the headers and the body of an HTTP request to a port on the host's loopback address."""
        with self.wires.beside(host):
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
            connection.connect()
        try:
            connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
            answer = connection.getresponse()
            return answer.status, answer.headers, answer.read()
        finally:
            connection.close()

    def serves_image(self, host, volume):
        socket = self.config(host).with_name("nbd.sock")
        return "identical" in self.run(host, f"qemu-img compare -F raw disk.raw 'nbd+unix:///{volume}?socket={socket}'")

    def stop(self, host, number=signal.SIGKILL):
        for pid in self.wires.pids(host):  # only this test starts any there
            with suppress(ProcessLookupError):
                if pid != os.getpid():
                    os.kill(pid, number)
        wait_until(lambda: set(self.wires.pids(host)) <= {os.getpid()}, f"the end of host {host}", timeout_s=WAIT_S)

    def wait_healthy(self):
        self.run(0, "until dog cluster health; do sleep 2; done")

    def close(self):
        for host in range(self.wires.count):
            self.stop(host)
        for line in Path("/proc/mounts").read_text().splitlines():
            if (point := line.split()[1]).startswith(f"{self.base}/"):
                subprocess.run(["umount", "--lazy", point], check=False)

    def collect_traces(self):
        spans = self.spans

        class Collector(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                spans.append(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

        with self.wires.beside(0):
            server = self.stack.enter_context(http.server.HTTPServer(("127.0.0.1", 4318), Collector))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.stack.callback(server.shutdown)


@pytest.fixture(scope="module")
def site():
    """Three hosts on blank devices, and a fourth that is free. The first has all front ends."""
    if lacking := network.why_not() or loop_disk.why_not() or (not shutil.which("qemu-img") and "no qemu-img here"):
        missing_service(lacking)
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="readme-")))
        base.chmod(0o755)
        installation = Installation(base / "venv")
        installation.pip("install", "--quiet", "--no-compile", ".", cwd=copy_checkout(base / "checkout"))
        installation.pip("install", "--quiet", "--no-deps", "./examples/store_sqlite", cwd=base / "checkout")
        shutil.rmtree(base / "checkout")
        assert not re.search("pytest|hypothesis|boto3", installation.pip("freeze", cwd=base))
        made = Site(stack.enter_context(network.Network(4)), base, installation.programs, stack)
        stack.callback(made.close)
        (base / "disk.raw").write_bytes(IMAGE)
        (base / "fstab").write_text("# ends without a line break")
        for name in "012":
            (base / name).mkdir(mode=0o755)
        first = f"--directory 0 --disk {made.device('0.img')} --erase --nvme 4420 --local-access socket --trash 7d"
        token = re.search(r"sheep1_\S+", made.run(0, f"sheep init --no-service {first}"))[0]
        for host in (1, 2):
            disk = made.device(f"{host}.img")
            said = made.run(host, f"sheep join --no-service --directory {host} --disk {disk} --erase {token}")
        assert "It tolerates the failure of 1 host." in said
        made.stop(0, signal.SIGTERM)
        with made.config(0).open("a") as config:
            config.write(FRONT_ENDS)
        made.collect_traces()
        advice = made.run(0, 'sheep --config "$SHEEPDOG_CONFIG"', 1).partition("try: pip ")[2]  # traces are an extra
        installation.pip(*shlex.split(advice), "--quiet", cwd=base)
        made.run(0, 'sheep --config "$SHEEPDOG_CONFIG"')
        made.wait_healthy()
        made.run(1, "dog vdi import disk.raw web01 && dog vdi snapshot -s monday web01")
        made.run(2, "dog vdi clone -s monday web01 web02")
        yield made


def rest(site, path, method="GET", body=None):
    if not hasattr(site, "token"):
        site.token = site.run(0, "dog token create deploy 2>/dev/null").strip()
    headers = {"Authorization": f"Bearer {site.token}", "Content_Type": "application/json"}
    status, _, answer = site.ask(7080, f"/v1{path}", method, body and json.dumps(body), **headers)
    assert status < 300, answer
    return json.loads(answer)


def use_nbd(site):
    assert site.serves_image(0, "web02")


def use_nvme(site):
    site.run(0, f"dog vdi clone -s monday web01 fast && dog vdi attach fast {HOST_NQN}")
    subsystem = re.search(r"nqn\.\S+", site.run(0, "dog nvme target fast"))[0]
    with site.wires.beside(1), NvmeHost(f"{site.wires.host(0)}:4420", subsystem) as host:
        assert host.read(MiB, 4096) == IMAGE[MiB : MiB + 4096]


def use_rest(site):
    assert rest(site, "/volumes", "POST", {"name": "by-rest", "size_bytes": MiB})["warning"] == ""
    assert rest(site, "/openapi.json")["info"]["version"] in site.run(0, "dog --version")


def use_web(site):
    wait_until(lambda: b"web02" in site.ask(8080, "/")[2], "the page to list the volumes", timeout_s=WAIT_S)


def use_metrics(site):
    assert b"sheepdog_" in site.ask(9540, "/metrics")[2]
    assert "alert:" in site.run(0, "dog plugin file metrics alerts.yml")


def use_traces(site):
    wait_until(lambda: site.serves_image(0, "web01") and site.spans, "a trace", timeout_s=WAIT_S)


def use_http(site):
    secret = json.loads(site.run(0, "dog http user add alice --json"))["secret_key"]
    token = site.ask(8000, "/auth/v1.0", X_Auth_User="alice", X_Auth_Key=secret)[1]["X-Auth-Token"]
    for path, body in (("/v1/s3/media", None), ("/v1/s3/media/name", b"content")):
        assert site.ask(8000, path, "PUT", body, X_Auth_Token=token)[0] == 201
    assert site.ask(8000, "/v1/s3/media/name", X_Auth_Token=token)[2] == b"content"


def use_mount(site):
    site.run(1, "mkdir mnt && dog mount mnt && cmp disk.raw mnt/snapshot/web01@monday && dog umount mnt")
    assert not os.path.ismount(site.base / "mnt")


def use_hosts(site):
    assert "is in maintenance" in site.run(0, f"dog node maintenance {site.wires.host(2)} on")
    site.run(0, f"dog node maintenance {site.wires.host(2)} off")


def use_moves(site):
    site.run(0, "dog vdi import disk.raw archive && dog vdi move archive --copies 2:1")
    assert rest(site, "/volumes/archive")["redundancy"] == "2:1" and site.serves_image(2, "archive")


def use_schedules(site):
    site.run(0, "dog cluster schedule saving 'backup run scheduled web02' --every 10s")
    wait_until(lambda: "web02" in site.run(0, "dog backup list scheduled", None), "a backup", timeout_s=WAIT_S)
    site.run(0, "dog cluster schedule remove saving")


def use_trash(site):
    site.run(0, "dog vdi import disk.raw oops && dog vdi delete oops && dog vdi trash restore oops")
    assert site.serves_image(1, "oops")


def use_backup(site):
    site.run(0, "mkdir backups && dog backup run backups web01 && dog backup restore backups web01 --as restored")
    assert site.serves_image(1, "restored")


def use_mirror(site):
    """The second cluster also has a store of a third party, and too few zones for an erasure code."""
    site.run(3, "sheep init --no-service --directory 3 --copies 1 --store sqlite")
    site.run(3, "dog cluster certificate administrator second.pem")
    site.run(0, f"dog vdi mirror run web02 --to {site.wires.host(3)} --to-certificate second.pem")
    site.run(3, "dog vdi mirror promote web02 && dog vdi read web02 | cmp - disk.raw")
    assert "sqlite" in site.run(3, "dog cluster info -v")
    assert "writes fail until there are 4 zones, and there is 1" in site.run(3, "dog vdi create -c 4:2 coded 16M")
    site.stop(3)


def use_map(site):
    """A device needs a kernel with NBD, which the tests with virtual machines have. This needs none."""
    assert json.loads(site.run(0, "dog vdi mapped --json")) == []
    for verb in ("map", "unmap"):
        said = site.run(0, f"dog vdi {verb} no-such-volume", None)
        assert "Traceback" not in said and re.search("no-such-volume|nbd", said), said


def use_notify(site):
    with site.wires.beside(0):
        serving = web_server()
    with serving as web:
        site.run(0, f"dog notify add json://{web.place}/ && dog notify test && dog notify remove json")

    assert [document["title"] for _, document in web.received] == ["Sheepdog: test message"]


USES = {
    "nbd": use_nbd, "nvme": use_nvme, "rest": use_rest, "web": use_web, "metrics": use_metrics, "traces": use_traces,
    "http": use_http, "fuse mount umount": use_mount, "hosts": use_hosts, "moves": use_moves,
    "schedules": use_schedules, "trash": use_trash, "backup": use_backup, "vdi.mirror": use_mirror,
    "vdi.map vdi.mapped vdi.unmap": use_map, "notify": use_notify,
}  # fmt: skip


@pytest.mark.parametrize("names", USES)
def test_plugin(site, names):
    """It does one real thing."""
    USES[names](site)


def test_no_plugin_is_left_out(site):
    """A new front end, module or command plugin needs an entry in ``USES``."""
    rows = [line.split() for line in site.run(0, "dog plugin list").splitlines()[1:]]

    assert {row[1] for row in rows if row[0] in ("frontend", "module", "command")} == set(" ".join(USES).split())


def test_devices(site):
    """Only a blank device is formatted, and only with consent. It is mounted by its UUID, and used."""
    blank, used = site.device("blank.img"), site.device("used.img")
    site.run(1, f"mkswap {used}")
    fresh = "SHEEPDOG_CONFIG=$PWD/new.toml sheep init --yes --port 7500 --driver raft:7600 --directory new"
    fstab = (site.base / "fstab").read_text()

    assert "To allow that, add --erase" in site.run(1, f"{fresh} --disk {blank}", 1)
    for line in (f"{fresh} --erase --disk {blank} --disk {used}", f"dog node md plug --erase {blank},{used}"):
        assert "has a signature of the type swap" in site.run(1, line, 1)
    assert "--force does not allow" in site.run(1, f"dog node md plug -f {blank}", 1)
    assert "run this command on" in site.run(0, f"dog node md plug --erase {blank} -a {site.wires.host(1)}", 1)
    assert "will be formatted" in site.run(1, f"dog node md plug {blank}", typed="no\n")
    assert "which the node needs" in site.run(1, "dog node md plug -f 1.etc", 1)
    site.run(1, f"blkid --probe {blank}", 2)
    assert (site.base / "fstab").read_text() == fstab and not list(site.base.glob("new*"))

    site.run(1, f"dog node md plug {blank}", typed="yes\n")
    disks = [disk["path"] for disk in json.loads(site.run(1, "dog node md info --json"))]
    assert len(disks) == 2 and all(map(os.path.ismount, disks))
    site.wait_healthy()
    site.stop(1, signal.SIGTERM)
    site.run(1, f'umount {" ".join(disks)} && mount --all && sheep --config "$SHEEPDOG_CONFIG"')
    site.wait_healthy()
    assert site.serves_image(1, "web02")


def test_every_address_is_offered(site):
    """That includes a second address of an interface, one on ``lo``, and IPv6 beside IPv4."""
    more = {"10.199.9.9/32": "lo", "10.199.7.99/24": "wire", "fd00:9::2/64": "wire"}
    for address, interface in more.items():
        site.run(3, f"ip address add {address} dev {interface}")

    said = site.run(3, "SHEEPDOG_CONFIG=$PWD/new.toml sheep init --address 10.199.9.1", 1)

    assert set(said.strip().partition("it has ")[2].split(", ")) == {site.wires.host(3), *map(os.path.dirname, more)}


def test_private_files(site):
    """Other users read no data and no secret in directories that existed. The service owns what root makes for it."""
    site.run(0, "mkdir open && dog vdi export web01 open/image && dog cluster snapshot save tag open web01")
    owner = site.base / "0"
    os.chown(owner, NOBODY, NOBODY)
    try:
        site.run(0, "mkdir owned && dog backup run owned web01 && dog cluster certificate node rest.pem")
    finally:
        os.chown(owner, 0, 0)
    finding = [
        "find",
        "0",
        "0.etc",
        "0-disks",
        "open",
        "owned",
        "rest.pem",
        "-type",
        "f",
        "-readable",
        "-printf",
        "%f\n",
    ]
    listed = subprocess.run(
        finding, cwd=site.base, user=NOBODY, group=NOBODY, extra_groups=[], capture_output=True, text=True, check=False
    )
    made = [site.base / "rest.pem", *(site.base / "owned").rglob("*")]
    public = {"sheep.toml", "sheep.toml.7000.identity", "sheep.log", "access", "scrub.state", "state", "user_snapshot"}

    assert {path.stat().st_uid for path in made} == {NOBODY} and not any(path.stat().st_mode & 0o077 for path in made)
    assert set(listed.stdout.split()) - {path.name for path in made} <= public


def test_loss_of_a_host(site):
    """NBD and REST continue, and health has one finding. Without a quorum, it names only the hosts that are down."""
    site.wait_healthy()
    site.stop(2)
    wait_until(lambda: "is down" in site.run(0, "dog cluster health", None), "the loss", timeout_s=WAIT_S)
    rest(site, "/snapshots", "POST", {"volumes": ["web02"], "tag": "after"})
    rest(site, "/snapshots/web02@after/clone", "POST", {"name": "web03"})

    assert site.serves_image(0, "web03") and site.serves_image(1, "web01")
    wait_until(lambda: site.run(0, "dog cluster health", 1).count("\n* ") == 1, "one finding", timeout_s=WAIT_S)

    site.stop(1)
    lost = f"no quorum: {site.wires.host(1)}:7000 is down"
    for ask in ("dog cluster health -r", "dog status --json"):
        wait_until(lambda ask=ask: lost in site.run(0, ask, None), lost, timeout_s=WAIT_S)
    wait_until(lambda: b"recover-from-a-lost-quorum" in site.ask(8080, "/")[2], "the page", timeout_s=WAIT_S)


def test_readme_installs_in_this_way():
    """The fixture follows the README."""
    assert "\n    pip install .  " in (CHECKOUT / "README.md").read_text()
