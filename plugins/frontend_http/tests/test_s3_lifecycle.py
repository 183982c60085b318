"""Objects expire and abandoned multipart uploads go, in virtual time."""

from __future__ import annotations

import pytest
import trio

from sheepdog_frontend_http import expiry

from .conftest import check_whole
from .world import BLOCK, Sheep, run, shrink

DAY_S = 24 * 3600
ON = "<Status>Enabled</Status>"
AFTER_A_DAY = "<Expiration><Days>1</Days></Expiration>"


def configuration(*rules):
    return (
        f"<LifecycleConfiguration>{''.join(f'<Rule>{rule}</Rule>' for rule in rules)}</LifecycleConfiguration>".encode()
    )


def quiet(sheep):
    """Its collector, which would run every two seconds for days, is off; it applies lifecycle rules."""
    sheep.running.cancel()
    sheep.gateway.world.nursery.start_soon(sheep.application.expiry.run)
    return sheep


async def keys(sheep, query=""):
    return (await sheep.ask("GET", f"/box{query}")).texts("Key")


def test_rules_are_applied_by_a_sheep_that_no_client_uses(monkeypatch):
    """Only what matches an enabled rule goes, not before its day, and its blocks are free afterwards."""
    shrink(monkeypatch)
    monkeypatch.setattr(expiry, "BATCH", 2)
    rules = configuration(
        f"{ON}<Filter><Prefix>logs/</Prefix></Filter>{AFTER_A_DAY}",
        f"<Status>Disabled</Status><Filter/>{AFTER_A_DAY}",
        f"{ON}<Filter><And><Tag><Key>a</Key><Value>b</Value></Tag><ObjectSizeGreaterThan>10</ObjectSizeGreaterThan>"
        "</And></Filter><Expiration><Days>3</Days></Expiration>",
        f"{ON}<Prefix>up</Prefix><AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>"
        "</AbortIncompleteMultipartUpload>",
    )

    async def scenario(world):
        here = world.sheep[0]
        here.running.cancel()
        sizes = {"logs/1": 2 * BLOCK, "logs/2": 5, "logs/3": 5, "logs/4": 5, "plain": 11, "small": 10, "tagged": 11}
        for key, size in sizes.items():
            await world.put(here, key, size)
        for key in ("small", "tagged"):
            await world.tag(here, key)
        for key in ("other", "upload"):
            await world.begin_parts(here, key, [BLOCK])
        assert (await here.ask("PUT", "/box?lifecycle", rules)).status == 200
        quiet(Sheep(world))

        await trio.sleep(DAY_S)
        assert (await keys(here), await keys(here, "?uploads")) == (list(sizes), ["other", "upload"])
        await world.put(here, "logs/4", 6)
        await trio.sleep(DAY_S)
        assert (await keys(here), await keys(here, "?uploads")) == (["logs/4", "plain", "small", "tagged"], ["other"])
        await trio.sleep(2 * DAY_S)
        assert await keys(here) == ["plain", "small"]
        for _ in range(2):
            await here.collector.collect(*here.accounts.open_buckets())
            await trio.sleep(61)
        assert len(check_whole(world.storage, "s3/box")) == 4  # two objects, and the other upload with its part

    run(1, scenario, sheep=1)


def test_an_object_that_is_replaced_meanwhile_stays(monkeypatch):
    """The pass has listed an expired version, and finds a new one when it deletes."""
    shrink(monkeypatch)
    expire = expiry._expire

    async def scenario(world):
        here = quiet(world.sheep[0])

        async def replaced_first(*arguments):
            if (await world.get(here, "one")).headers["content-length"] == "5":
                await trio.sleep(1)
                await world.put(here, "one", 6)
            return await expire(*arguments)

        monkeypatch.setattr(expiry, "_expire", replaced_first)
        await world.put(here, "one", 5)
        await trio.sleep(3 * DAY_S)
        await here.ask("PUT", "/box?lifecycle", configuration(f"{ON}<Filter/>{AFTER_A_DAY}"))
        await trio.sleep(60)

        assert len((await world.get(here, "one")).body) == 6

    run(1, scenario, sheep=1)


@pytest.mark.parametrize(("step", "query"), [("listing", ""), ("uploads_of", "?uploads")])
def test_rules_that_were_removed_delete_nothing_more(monkeypatch, step, query):
    """A pass has read the rules before their removal. Neither old nor newly stored data goes after it."""
    shrink(monkeypatch)
    method = getattr(expiry, step)
    rule = (
        f"{ON}<Filter/><Expiration><Date>2000-01-01T00:00:00Z</Date></Expiration>"
        "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>"
    )

    async def scenario(world):
        here = world.sheep[0]
        here.running.cancel()

        async def then_removed(*arguments, **more):
            found = await method(*arguments, **more)
            assert (await here.ask("DELETE", "/box?lifecycle")).status == 204
            await world.put(here, "one", 6)
            return found

        monkeypatch.setattr(expiry, step, then_removed)
        for key in ("one", "two"):
            await world.put(here, key, 5)
            await world.begin_parts(here, key, [])
        await trio.sleep(3 * DAY_S)
        await quiet(here).ask("PUT", "/box?lifecycle", configuration(rule))
        await trio.sleep(60)

        assert await keys(here, query) == ["one", "two"]
        assert len((await world.get(here, "one")).body) == 6

    run(1, scenario, sheep=1)


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        (f"{ON}<Filter/><Transition><Days>1</Days></Transition>", "NotImplemented"),
        (f"{ON}<Filter><Suffix>.log</Suffix></Filter>{AFTER_A_DAY}", "NotImplemented"),
        (f"{ON}<Filter><Prefix>a</Prefix><Prefix>b</Prefix></Filter>{AFTER_A_DAY}", "MalformedXML"),
        (f"{ON}<Filter/><Prefix>a</Prefix>{AFTER_A_DAY}", "MalformedXML"),
        (f"{ON}{AFTER_A_DAY}", "MalformedXML"),
        (f"{ON}<Filter>logs/</Filter>{AFTER_A_DAY}", "MalformedXML"),
        (f"{ON}<Filter><And><Prefix/>logs/</And></Filter>{AFTER_A_DAY}", "MalformedXML"),
        (f"<Status>enabled</Status><Filter/>{AFTER_A_DAY}", "MalformedXML"),
        (f"{ON}<Filter/><Expiration><Days>0</Days></Expiration>", "InvalidArgument"),
        (f"{ON}<Filter/><Expiration><Date>2030-01-01T12:00:00Z</Date></Expiration>", "InvalidArgument"),
        (f"{ON}<Filter/>", "InvalidRequest"),
    ],
)
def test_rules_that_are_not_understood(rule, code):
    """A rule that could delete more than its author meant is refused, and none is stored."""

    async def scenario(world):
        assert (await world.sheep[0].ask("PUT", "/box?lifecycle", configuration(rule))).texts("Code") == [code]
        assert (await world.sheep[0].ask("GET", "/box?lifecycle")).texts("Code") == ["NoSuchLifecycleConfiguration"]

    run(1, scenario, sheep=1)
