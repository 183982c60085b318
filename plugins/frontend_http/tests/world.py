"""Several sheep that serve one bucket in virtual time, with faults at any storage call, and a judge of their answers.

Requests go through the whole application, without sockets. Blocks are made small, so that objects of many blocks cost
little, and the index is checkpointed often.
"""

from __future__ import annotations

import gc
import hashlib
import math
import random
import re
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass
from zlib import crc32

import trio
from tests.support.simulation.host_parts import SimulatedClock
from tests.support.simulation.virtual_time import VirtualClock

from sheepdog.api import ClusterUnavailable, Services, SheepdogError
from sheepdog.testing.fakes.hypervolumes import MemoryHypervolume, MemoryHypervolumes
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog_frontend_http.accounts import Accounts
from sheepdog_frontend_http.collector import SILENCE_S, Collector
from sheepdog_frontend_http.http import ClientGone
from sheepdog_frontend_http.options import parse
from sheepdog_frontend_http.server import Application
from sheepdog_frontend_http.users import Users

from .conftest import check_whole

BLOCK = 8192
SMALL_LIMITS = {
    "BLOCK_BYTES": BLOCK, "INLINE_BYTES_MAX": BLOCK - 4096, "INTENT_AT": BLOCK - 4096, "PIECE_BYTES": BLOCK // 2,
    "HASH_HERE_BYTES": 1024, "PART_BYTES_MIN": 10, "FIRST_READ_BYTES": 5000, "REMOVALS_MAX": 3, "CHECKPOINT_EVERY": 32,
    "LEAF_BYTES": 500, "SWEEP_STEPS": 2, "LEAVES_CACHED_MAX": 1,
}  # fmt: skip
ANY = "any"  # the result of a copy that was not answered


def shrink(monkeypatch, *, collide=False):
    """The plugin works with ``SMALL_LIMITS``. :param collide: all names hash to a few neighbouring blocks."""
    for module in [module for name, module in sys.modules.items() if name.startswith("sheepdog_frontend_http.")]:
        for name in SMALL_LIMITS.keys() & vars(module).keys():
            monkeypatch.setattr(module, name, SMALL_LIMITS[name])
    if collide:
        monkeypatch.setattr("sheepdog_frontend_http.directory.slot_of", lambda name: (crc32(name) % 64 - 9) % 2**32)


def run(seed, scenario, sheep=2):
    """The result of ``await scenario(world)``. One seed gives one order of tasks."""
    scheduler = trio._core._run
    before, scheduler._ALLOW_DETERMINISTIC_SCHEDULING = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, True
    scheduler._r.seed(seed)

    async def main():
        async with trio.open_nursery() as nursery:
            world = World(seed, nursery, sheep)
            assert (await world.sheep[0].ask("PUT", "/box")).status == 200
            result = await scenario(world)
            nursery.cancel_scope.cancel()
        return result

    gc.disable()  # a collection would close abandoned generators in tasks of their own, which changes the order
    try:
        return trio.run(main, clock=VirtualClock())
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
    finally:
        gc.enable()
        scheduler._ALLOW_DETERMINISTIC_SCHEDULING = before


class Volume(MemoryHypervolume):
    """Its changes can fail after they have taken effect."""

    async def create(self, block, data):
        await super().create(block, data)
        self._gateway.done()

    async def write(self, block, offset, data):
        await super().write(block, offset, data)
        self._gateway.done()

    async def remove(self, blocks):
        await super().remove(blocks)
        self._gateway.done()

    @asynccontextmanager
    async def hold(self):
        mine = (trio.lowlevel.current_task(), self.vid)
        assert mine not in self._gateway.holders, "a nested hold deadlocks with a sheep that asks in between"
        self._gateway.holders.add(mine)
        try:
            async with super().hold() as map_:
                yield map_
        finally:
            self._gateway.holders.discard(mine)


class Gateway(MemoryHypervolumes):
    """Asks the world for a fault before each call: ``die``, ``fail``, ``fail late``, seconds of delay, or ``None``."""

    def __init__(self, world, cluster):
        super().__init__(cluster)
        self.world = world
        self.holders = set()
        self.late = False

    async def open(self, name, *, user=""):
        return Volume(self, (await super().open(name))._table)

    async def delete(self, name):
        await self.begin("delete", 0)
        await super().delete(name)

    async def begin(self, method, block):
        self.check()
        fault = self.world.fault(self)
        if fault == "die":
            self.kill()
        elif fault == "fail":
            raise SheepdogError("a planted failure")
        elif fault == "fail late":
            self.late = True
        elif fault == "retry":
            raise ClusterUnavailable("a planted failure that passes")
        elif fault:
            await trio.sleep(fault)
        await super().begin(method, block)

    def done(self):
        if self.late:
            self.late = False
            raise SheepdogError("a planted failure after the fact")


class Inline:
    """An executor without threads."""

    async def run(self, work):
        await trio.lowlevel.checkpoint()
        return work()


@dataclass
class Reply:
    """Status 0 stands for an answer that broke off."""

    status: int
    headers: dict
    body: bytes

    def texts(self, tag):
        return [text.replace("&#34;", "") for text in re.findall(f"<{tag}>(.*?)</{tag}>", self.body.decode())]


class Sheep:
    """The HTTP service of one sheep, with its collector."""

    def __init__(self, world):
        self.gateway = Gateway(world, world.storage._cluster)
        services = Services(SimulatedClock(), random.Random(world.rng.random()), Inline(), None)
        self.accounts = Accounts(self.gateway, services)
        self.collector = Collector(self.accounts, services.clock)
        self.users = Users(MemoryVolumes(), services.clock)
        self.application = Application(parse("s3,swift,anonymous"), self.accounts, self.users, services)
        self.running = trio.CancelScope()
        world.nursery.start_soon(self._keep)

    async def _keep(self):
        with self.running:
            await self.collector.run()

    async def ask(self, method, target, body=b"", headers=None, *, sending_s=0.0, reading_s=0.0):
        """:param sending_s: before the last byte of the body. :param reading_s: for each piece of the answer."""
        path, _, query = target.partition("?")
        fields = {"content-length": str(len(body)), **(headers or {})}
        scope = {
            "method": method, "raw_path": path.encode(), "query_string": query.encode(), "scheme": "http",
            "headers": [(name.encode(), value.encode()) for name, value in fields.items()],
        }  # fmt: skip
        pieces = [body[-1:], body[:-1]]
        reply = Reply(0, {}, b"")

        async def receive():
            if len(pieces) == 1:
                await trio.sleep(sending_s)
            return {"type": "http.request", "body": pieces.pop(), "more_body": bool(pieces)}

        async def send(message):
            if "status" in message:
                reply.status = message["status"]
                reply.headers = {name.decode(): value.decode() for name, value in message["headers"]}
            elif message["body"]:
                reply.body += message["body"]
                await trio.sleep(reading_s)

        try:
            await self.application(scope, receive, send)
        except ClientGone:
            reply.status = 0
        assert reply.status != 500, reply.body
        return reply


@dataclass
class Write:
    """A version of an object by its ETag, ``None`` for a deletion. One that was not answered never ends."""

    etag: str | None
    began: float
    ended: float = math.inf


class World:
    """The sheep, and clients that check each answer against what was written."""

    def __init__(self, seed, nursery, count):
        self.rng = random.Random(seed)
        self.nursery = nursery
        self.storage = MemoryHypervolumes()
        self.fault = lambda gateway: None
        self.sheep = [Sheep(self) for _ in range(count)]
        self.statuses = []  # of all writes
        self._writes = {}
        self._contents = {}  # by ETag
        self._step = 0

    def now(self):
        self._step += 1
        return self._step

    def restart_dead(self):
        for at, sheep in enumerate(self.sheep):
            if sheep.gateway.dead:
                sheep.running.cancel()
                self.sheep[at] = Sheep(self)

    def content(self, size):
        """(ETag, bytes) that no other version has."""
        data = self.rng.randbytes(size)
        etag = hashlib.md5(data).hexdigest()
        self._contents[etag] = data
        return etag, data

    def _history(self, key):
        return self._writes.setdefault(key, [Write(None, 0, 0)])

    async def _write(self, key, etag, request):
        write = Write(etag, self.now())
        self._history(key).append(write)
        reply = await request
        self.statuses.append(reply.status)
        if 200 <= reply.status < 300:
            write.ended = self.now()
            if etag is ANY:
                (write.etag,) = reply.texts("ETag")
        elif 400 <= reply.status < 500:
            self._history(key).remove(write)  # a refused write must never be seen
        return reply

    def _saw(self, key, etag, began):
        """Some write of that version was not followed by another one that had ended before the read began."""
        writes = self._history(key)
        newest = max(write.began for write in writes if write.ended < began)
        same = [write for write in writes if write.etag == etag or (write.etag is ANY and etag)]
        assert any(write.ended >= newest for write in same), f"{key} is {etag} at {began}, after {writes}"

    async def put(self, sheep, key, size, *, swift=False, **pace):
        etag, data = self.content(size)
        return await self._write(key, etag, sheep.ask("PUT", f"{'/v1/s3' * swift}/box/{key}", data, **pace))

    async def delete(self, sheep, key):
        return await self._write(key, None, sheep.ask("DELETE", f"/box/{key}"))

    async def force_delete(self, sheep, key):
        return await self._write(key, None, sheep.ask("DELETE", f"/v1/s3/box/{key}", headers={"force": "true"}))

    async def copy(self, sheep, key, source):
        headers = {"x-amz-copy-source": f"box/{source}"}
        reply = await self._write(key, ANY, sheep.ask("PUT", f"/box/{key}", headers=headers))
        assert reply.status != 200 or reply.texts("ETag")[0] in self._contents, "a copy of bytes that were never stored"

    async def tag(self, sheep, key):
        body = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
        await sheep.ask("PUT", f"/box/{key}?tagging", body)

    async def begin_parts(self, sheep, key, sizes):
        """(the upload's target, [(ETag, bytes)] of its parts); ``None`` if a request failed."""
        reply = await sheep.ask("POST", f"/box/{key}?uploads")
        if reply.status != 200:
            return None
        target = f"/box/{key}?uploadId={reply.texts('UploadId')[0]}"
        parts = [self.content(size) for size in sizes]
        for number, (_, data) in enumerate(parts, 1):
            if (await sheep.ask("PUT", f"{target}&partNumber={number}", data)).status != 200:
                return None
        return target, parts

    async def complete(self, sheep, key, target, parts):
        digests = b"".join(bytes.fromhex(etag) for etag, _ in parts)
        etag, data = f"{hashlib.md5(digests).hexdigest()}-{len(parts)}", b"".join(data for _, data in parts)
        self._contents[etag] = self._contents[hashlib.md5(data).hexdigest()] = data
        rows = [f"<Part><PartNumber>{at}</PartNumber><ETag>{one[0]}</ETag></Part>" for at, one in enumerate(parts, 1)]
        body = f"<CompleteMultipartUpload>{''.join(rows)}</CompleteMultipartUpload>".encode()
        return await self._write(key, etag, sheep.ask("POST", target, body))

    async def get(self, sheep, key, **pace):
        began = self.now()
        reply = await sheep.ask("GET", f"/box/{key}", **pace)
        if "etag" in reply.headers:
            etag = reply.headers["etag"].strip('"')
            self._saw(key, etag, began)
            wanted = self._contents[etag]
            assert reply.body == (wanted if reply.status else wanted[: len(reply.body)]), f"wrong bytes of {key}"
        elif reply.status == 404:
            self._saw(key, None, began)
        return reply

    async def list(self, sheep):
        """ETags by key; ``None`` if the request failed."""
        began = self.now()
        reply = await sheep.ask("GET", "/box?list-type=2")
        if reply.status != 200:
            return None
        keys = reply.texts("Key")
        assert keys == sorted(set(keys))
        listed = dict(zip(keys, reply.texts("ETag"), strict=True))
        for key in {*self._writes, *listed}:
            self._saw(key, listed.get(key), began)
        return listed

    async def check_end(self):
        """Without further faults the bucket takes writes, every object is whole, and no block is lost or left."""
        self.fault = lambda gateway: None
        self.restart_dead()
        for sheep in self.sheep:
            sheep.gateway.late = False
            sheep.running.cancel()  # the looks below stand for the keepers, at less cost
            assert (await self.put(sheep, "last", BLOCK + 1)).status == 200
        first = self.sheep[0]
        uploads = await first.ask("GET", "/box?uploads")
        for key, upload in zip(uploads.texts("Key"), uploads.texts("UploadId"), strict=True):
            assert (await first.ask("DELETE", f"/box/{key}?uploadId={upload}")).status == 204
        for _ in range(3):
            for bucket in first.accounts.open_buckets():
                await first.collector.collect(bucket)
            await trio.sleep(SILENCE_S + 1)

        replies = {key: await self.get(first, key) for key in sorted(self._writes)}
        assert {reply.status for reply in replies.values()} <= {200, 404}
        there = {key: reply for key, reply in replies.items() if reply.status == 200}
        for sheep in self.sheep:
            assert await self.list(sheep) == {key: reply.headers["etag"].strip('"') for key, reply in there.items()}
        assert check_whole(self.storage, "s3/box") == [key.encode() for key in there]
        totals = (await first.ask("HEAD", "/v1/s3/box")).headers
        assert int(totals["x-container-object-count"]) == len(there)
        assert int(totals["x-container-bytes-used"]) == sum(len(reply.body) for reply in there.values())
