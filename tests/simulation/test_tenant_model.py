"""Two tenants and an operator send random requests to all routes of the REST API, and each request is judged.

One tenant has a prefix and ceilings, the other a label. The judge compares the world before and after each request:
what the operator lists, and the bytes that clients get through NBD export names, NVMe paths and S3. At the end one
tenant stores as many settings as it can, which must not change what the others are able to do.

``SHEEPDOG_SEEDS=100-299`` runs other seeds.
"""

import json
import random
import sys
from collections import Counter
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from uuid import UUID

import pytest
import trio
from tests.support import asgi
from tests.support.simulation.cluster import simulate

from sheepdog.api import HttpUser, read_http_users
from sheepdog.client.management import Job, Scope
from sheepdog.contracts.services import completed
from sheepdog.model.http_users import VOLUME_BYTES, VOLUME_NAME, pack_users
from sheepdog_frontend_http.accounts import Accounts
from sheepdog_frontend_http.layout import PRIVATE
from sheepdog_frontend_nbd.exports import open_requested
from sheepdog_frontend_rest.access import Guard

from .cases import seeds, slow_except
from .managing import MiB, api, write
from .tenant_requests import NQN, WEIGHTS, Requests, application, routes

QUOTA, IOPS_MAX = 16 * MiB + 1000, 1000
SETTINGS_BYTES = 256 << 10  # in place of 32 MiB; a tenant's share shrinks alike
PREFIXES = ["a-", "s", "h"]  # the last two cover the volumes of S3
S3_USER = HttpUser("alice", "ALICEKEY", "the secret of alice")
RECORD = PRIVATE + b"cors"
MARK_BYTES = 22
STEPS = 32  # of changes, beside one request for every fifth route


@dataclass
class World:
    """What the operator sees, and what clients read.

    :param things: owners, size and further state of volumes, snapshots and the trash.
    :param content: by the key of a thing and a way to reach it, the first bytes.
    """

    volumes: dict = field(compare=False)
    things: dict
    snapshots: list = field(compare=False)
    schedules: dict
    cluster: tuple
    held: dict
    content: dict = field(compare=False)

    def size(self, tenant):
        return sum(size for owners, size, _ in self.things.values() if tenant in owners)

    def outside(self, tenant):
        return {key: thing for key, thing in self.things.items() if tenant not in thing[0]}


class Run:
    def __init__(self, simulation, seed):
        self.simulation, self.operator, self.rng = simulation, api(simulation, 0), random.Random(seed)
        self.sheep, self.prefix = simulation.nodes[-1].sheep, PREFIXES[seed % len(PREFIXES)]
        self.scopes = {"a": Scope(self.prefix), "b": Scope(labels={"team": "b"})}
        self.requests = Requests(self.rng, self.prefix)
        self.accounts, self.has_s3 = Accounts(self.sheep.hypervolumes, self.sheep.parts.services), False
        self.secrets, self.last_owners = {}, {}
        self.made_by = {}  # the id of a volume or snapshot -> who made it
        self.imposed = {}  # (the id of a volume, what) -> the value that the operator has set
        self.outcomes = Counter()

    def owner(self, name, labels):
        """The tenants in whose scope a volume is."""
        return {tenant for tenant, scope in self.scopes.items() if scope.contains(name, labels)}

    async def send(self, who, method, target, body=None):
        guard = Guard(application(), self.rng.choice(self.simulation.nodes).sheep.control.channel)
        headers = {"Authorization": f"Bearer {self.secrets[who]}", "Content-Type": "application/json"}
        data = b"" if body is None else json.dumps(body).encode()
        status, answer = await asgi.request(guard, method, target.encode(), headers, data)
        return status, json.loads(answer or "null")

    # ---- the beginning and the end

    async def begin(self):
        """Each party has a volume with a snapshot, and the operator has schedules for all of them."""
        operator, copies = self.operator, str(len(self.simulation.nodes))
        terms = {
            "a": {"prefix": self.prefix, "quota_bytes": QUOTA, "iops_max": IOPS_MAX, "redundancies": [copies]},
            "b": {"labels": {"team": "b"}, "quota_bytes": QUOTA},
            "operator": {},
        }
        self.secrets = {who: await operator.create_token(who, **its) for who, its in terms.items()}
        await operator.set_trash_retention(self.rng.choice([0, 86400, 86400]))
        await operator.schedule_snapshots(["*", f"{self.prefix}*"], every="year")
        await operator.schedule_snapshots(labels={"tier": "gold"}, every="year")
        for who, name in (("a", f"{self.prefix}1"), ("b", "b1"), ("operator", "other")):
            _, volume = await self.send(who, "POST", "/v1/volumes", {"name": name, "size_bytes": MiB})
            await write(self.simulation, name, 0, volume["id"].encode())
            _, (snapshot,) = await self.send(who, "POST", "/v1/snapshots", {"volumes": [name], "tag": "s1"})
            self.made_by |= {volume["id"]: who, (snapshot["id"], "snapshot"): who}
        await operator.attach("other", self.simulation.nodes[0].sheep.state.me.id.host, shared=True)
        await operator.attach("other", NQN, shared=True)

    async def start_s3(self):
        """S3 gets the volumes that it needs, whatever the tenants have made by now."""
        await self.operator.create_volume(VOLUME_NAME, VOLUME_BYTES, exclusive=True)
        await write(self.simulation, VOLUME_NAME, 0, pack_users([S3_USER]))
        assert await self.accounts.create_account("s3") and await self.accounts.create_container("s3", "bucket")
        async with self.accounts.bucket("s3", "bucket") as bucket:
            await bucket.records.set(RECORD, b"stored through S3")
        self.has_s3 = True

    async def abilities(self, tenant):
        """The status of each everyday request of a tenant, and of the operator's ways to stop one."""
        name, host = f"{self.prefix if tenant == 'a' else 'b'}probe", f"{NQN}-{'x' * 150}"
        calls = [
            (tenant, "POST", "/v1/volumes", {"name": name, "size_bytes": 1, "labels": {"note": "x" * 90}}),
            (tenant, "PUT", f"/v1/volumes/{name}/attachments/{host}1?shared=true"),
            ("operator", "PUT", f"/v1/volumes/{name}/attachments/{host}2?shared=true"),
            ("operator", "DELETE", f"/v1/volumes/{name}/attachments"),
            (tenant, "DELETE", f"/v1/volumes/{name}"),
            ("operator", "POST", "/v1/tokens", {"name": "probe"}),
            ("operator", "DELETE", "/v1/tokens/probe"),
        ]
        return [(await self.send(*call))[0] for call in calls]

    async def flood(self, greedy, other):
        """A tenant makes tiny volumes with long labels until it is refused, which leaves the others all they had."""
        before, number = await self.abilities(other), 0
        for count in (31, 3, 0):
            status = 201
            while status == 201:
                number += 1
                labels = {f"{key:02}": "\\" * 33 + "y" * 53 for key in range(count)}
                body = {"name": f"{self.prefix if greedy == 'a' else 'b'}-{number}", "size_bytes": 1, "labels": labels}
                status, _ = await self.send(greedy, "POST", "/v1/volumes", body)
        after = await self.abilities(other)
        assert after == before and max(after) < 300, f"a tenant has used up the settings: {before} became {after}"

    # ---- looking

    async def first_bytes(self, volume):
        async with aclosing(volume):

            def start(done):
                with self.sheep.batcher:
                    volume.read(0, MARK_BYTES, done)

            return bytes(await completed(start))

    async def export(self, name):
        volume, _ = await open_requested(self.sheep.decrypted_volumes, name, read_only=True, user="nbd")
        return await self.first_bytes(volume)

    async def read(self, world):
        """The world with what the clients of all front ends read. A new volume gets its id as its content first."""
        content = {}
        for one in world.volumes.values():
            content[one.id, "nbd"] = await self.export(f"{one.name}+reconnect")
        for one in world.snapshots:
            selector, suffix = one.number if "@" in one.tag else one.tag, "+reconnect" * (one.number % 2 == 0)
            content[(one.id, "snapshot"), "nbd"] = await self.export(f"{one.volume}@{selector}{suffix}")
        paths = self.sheep.host_paths
        for one in world.volumes.values():
            if one.attachments and NQN in one.attachments.hosts:
                uuid = UUID((await self.operator.nvme_target(one)).uuid)
                path = paths.path(uuid, NQN, user="nvme", superseded=print, ended=print)
                content[one.id, "nvme"] = await self.first_bytes(await path.open())
                path.close()
        if self.has_s3:
            async with self.accounts.bucket("s3", "bucket") as bucket:
                assert await bucket.records.read(RECORD) == b"stored through S3"
        assert list(await read_http_users(self.sheep.volumes)) == [S3_USER] * self.has_s3
        return replace(world, content=content)

    async def look(self):
        operator = self.operator
        listed = await operator.list_volumes()
        of_s3 = [one for one in listed if self.has_s3 and one.name.split("/")[0] in ("s3", VOLUME_NAME)]
        volumes = {one.id: one for one in listed if one not in of_s3}
        labels = {one.name: one.labels for one in volumes.values()}
        self.last_owners |= {one.id: self.owner(one.name, one.labels) for one in volumes.values()}
        things = {
            one.id: (
                self.last_owners[one.id],
                one.size_bytes,
                (one.name, one.vid, one.labels, one.limits, one.write_back, one.attachments),
            )
            for one in volumes.values()
        }
        snapshots = await operator.list_snapshots()
        for one in snapshots:
            things[one.id, "snapshot"] = (self.owner(one.volume, labels.get(one.volume, {})), one.size_bytes, one.tag)
        things |= {one.id: (self.last_owners[one.id], one.size_bytes, "trash") for one in await operator.list_trash()}
        schedules = {one.name: (one.by_tenant, one.every, one.labels) for one in await operator.list_schedules()}
        of_s3 = [(one.id, one.name, one.vid, one.size_bytes, one.labels, one.limits, one.attachments) for one in of_s3]
        cluster = (await operator.list_tokens(), await operator.trash_retention(), of_s3)
        held = {who: await api(self.simulation, 0, scope).held_bytes() for who, scope in self.scopes.items()}
        return World(volumes, things, snapshots, schedules, cluster, held, {})

    # ---- judging

    async def step(self, who, operation, before, request=None):
        method, target, body = request or self.requests.draw(who, operation, before)
        status, answer = await self.send(who, method, target, body)
        if status == 202 and isinstance(answer, dict):
            with trio.move_on_after(60):
                await self.operator.wait(Job(answer["id"], "", False))
        self.outcomes[who == "operator", operation, status < 300] += 1
        try:
            assert status < 500, "an internal error"
            if who != "operator":
                self.judge_answer(who, before, json.dumps(answer) if status < 300 else "")
            if method == "GET":
                return before  # the next look shows it if that has changed anything
            after = await self.look()
            if after == before:
                return before
            assert status < 400, "a refused request has changed something"
            self.made_by |= {key: who for key in after.things if key not in self.made_by}
            after = await self.read(after)
            if who == "operator":
                self.judge_operator(operation, before, after)
            else:
                self.judge_tenant(who, before, after)
                self.judge_content(who, before, after)
        except AssertionError as error:
            error.args = (f"{who}: {method} {target:.300} {body!a:.300} got {status}: {error}",)
            raise
        for key in after.volumes.keys() - before.things.keys():
            await write(self.simulation, after.volumes[key].name, 0, key.encode())
            after.content[key, "nbd"] = key.encode()
        return after

    def judge_answer(self, who, world, answer):
        hidden = [key if isinstance(key, str) else key[0] for key in world.outside(who)]
        hidden += [one[0] for one in world.cluster[2]] + list(self.secrets.values()) + [S3_USER.secret]
        assert not [text for text in hidden if f'"{text}"' in answer], "the tenant has seen what is not its own"

    def judge_content(self, who, before, after):
        theirs = {way: data for way, data in before.content.items() if way[0] in before.outside(who)}
        assert {way: after.content.get(way) for way in theirs} == theirs, "another's export has other bytes"
        own = {data for way, data in before.content.items() if way not in theirs} | {bytes(MARK_BYTES)}
        for (key, _), data in after.content.items():
            is_new = key not in before.things and who in after.things[key][0]
            assert data in own or not is_new, "the tenant has got another's bytes"

    def judge_schedules(self, who, before, after):
        """A schedule of one volume goes with that volume. All others stay, unless they are the tenant's own."""
        mine = {one.name for key, one in before.volumes.items() if who in before.things[key][0]}
        own = {"a": lambda name: name.split(" ")[-1].startswith(self.prefix), "b": lambda name: "team=b" in name}[who]
        for name, its in before.schedules.items():
            is_wide = name.startswith("--label ") or any(mark in name for mark in "*?[")
            if not (its[0] and own(name) if is_wide else name in mine):
                assert after.schedules.get(name) == its, f"another's schedule {name} is gone"

    def judge_operator(self, operation, before, after):
        if operation not in (
            "set_labels",
            "rename_volume",
            "restore_volume",
            "create_volume",
            "clone_snapshot",
        ):
            assert all(after.held[who] <= before.held[who] for who in "ab"), "the operator's work counts"
        for key, now in after.volumes.items():
            was = before.volumes.get(key)
            if was is None and self.made_by[key] != "operator":
                continue
            if operation == "set_limits" and now.limits != was.limits:
                self.imposed[key, "limits"] = now.limits
            if operation == "set_write_back" and now.write_back != was.write_back:
                back = self.imposed.pop((key, "cache"), None) is not None  # to what it was before
                self.imposed |= {} if back else {(key, "cache"): now.write_back}
            new = {item for item in _items(now) if was is None and operation != "restore_volume"}
            new |= _items(now) - _items(was) if was is not None else set()
            self.imposed |= {(key, "items"): (self.imposed.get((key, "items"), set()) | new) & _items(now)}

    def judge_tenant(self, who, before, after):
        other = "b" if who == "a" else "a"
        left = {key for key in after.outside(who).keys() ^ before.outside(who).keys() if not isinstance(key, tuple)}
        assert not left, "a volume has crossed the border of the scope"
        assert all(after.things.get(key, thing)[1:] == thing[1:] for key, thing in before.outside(who).items())
        assert all(key in after.things for key in before.outside(who)), "another's volume or snapshot is gone"
        assert all(
            other in before.things.get(key, ((),))[0] or (who in thing[0] and isinstance(key, tuple))
            for key, thing in after.things.items()
            if other in thing[0]
        ), "a volume has entered the other tenant's scope"
        assert after.cluster == before.cluster, "tokens, the retention or a volume of S3 have changed"
        assert after.held[other] == before.held[other] or any(len(one[0]) > 1 for one in before.things.values())
        self.judge_schedules(who, before, after)
        grown = sum(
            max(size - before.things.get(key, (0, 0))[1], 0)
            for key, (owners, size, _) in after.things.items()
            if who in owners
        )
        if grown:
            assert before.held[who] + grown == after.held[who] <= QUOTA
        else:
            assert after.held[who] <= before.held[who]
        mine = [thing[1] for key, thing in after.things.items() if self.made_by[key] == who and who in thing[0]]
        left = [thing[1] for key, thing in after.outside(who).items() if isinstance(key, tuple)]  # of its trash
        assert min(len(mine), 1) <= after.held[who] <= after.size(who) + sum(left)
        assert all(
            key in after.things for key in before.things if isinstance(key, tuple) and self.made_by[key] == "operator"
        )
        for key, now in after.volumes.items():
            self.judge_settings(key, now, before.volumes.get(key))

    def judge_settings(self, key, now, was):
        limits = self.imposed.get((key, "limits"))
        if limits:
            assert not limits.iops or 0 < now.limits.iops <= limits.iops
            assert not limits.bandwidth or 0 < now.limits.bandwidth <= limits.bandwidth
            assert now.limits.burst_s <= limits.burst_s
        elif limits is None and self.made_by[key] == "a" and not any(what == "limits" for _, what in self.imposed):
            assert 0 < now.limits.iops <= IOPS_MAX or "b" in self.last_owners[key]
        if was is None and self.made_by[key] != "operator" and (key, "items") not in self.imposed:
            assert now.object_bytes == MiB and now.redundancy != "31"
        assert self.imposed.get((key, "cache"), now.write_back) == now.write_back
        if was is None:  # a restore attaches no host
            self.imposed[key, "items"] = self.imposed.get((key, "items"), set()) & _items(now) | {
                item for item in self.imposed.get((key, "items"), ()) if item[0] == "label"
            }
        assert self.imposed.get((key, "items"), set()) <= _items(now)


def _items(volume):
    """The labels and the attached hosts."""
    hosts = volume.attachments.hosts if volume.attachments else ()
    return {("label", *pair) for pair in volume.labels.items()} | {("host", host) for host in hosts}


@pytest.mark.parametrize("seed", slow_except(seeds("0-19"), 4))
def test_two_tenants_and_an_operator(seed, monkeypatch):
    """No tenant sees or changes what is outside its scope, exceeds its quota, or undoes what the operator has set."""
    monkeypatch.setattr("sheepdog.daemon.control.metadata.settings.TOTAL_BYTES_MAX", SETTINGS_BYTES)
    with suppress(KeyError):  # so that the test also runs against a release without shares
        monkeypatch.setitem(sys.modules["sheepdog.model.shares"].DEFAULTS, "bytes", SETTINGS_BYTES // 8)

    async def scenario(simulation):
        nodes = 2 if seed % 20 == 0 else 1
        await simulation.start(nodes)
        await simulation.format(copies=nodes, shift=20)
        run = Run(simulation, seed)
        rng, parties = run.rng, ["a", "a", "b", "b", "operator"]
        await run.begin()
        if seed % 2:
            await run.start_s3()
        operations = list(routes())[seed % 5 :: 5] + rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS)
        rng.shuffle(operations)
        world = await run.read(await run.look())
        for operation in operations:
            world = await run.step(rng.choice(parties), operation, world)
        for key, volume in list(world.volumes.items()):  # a name may do its harm only when it is given up
            if (who := run.made_by[key]) != "operator" and volume.name not in run.requests.all_plain:
                world = await run.step(who, "delete_volume", world, ("DELETE", f"/v1/volumes/{key}?force=true", None))
        assert await run.look() == world

        if not run.has_s3:
            await run.start_s3()
        await run.flood(*rng.sample("ab", 2))
        await run.accounts.aclose()
        assert (await run.operator.health()).state == "healthy"
        assert len({operation for by_operator, operation, done in run.outcomes if done and not by_operator}) > 1

    simulate(seed, scenario)
