"""Guests that use a volume as NBD clients do: through volumes that their sheep have open."""

import trio
from tests.support.verifying import guest as verifying

from sheepdog.contracts.services import completed

MiB, BLOCK = 1 << 20, 4096
ZEROS = bytes(BLOCK)
ANSWER_S = 200  # virtual; longer than any fault lasts


class Guest:
    """One open of a volume. Any error fails the test."""

    def __init__(self, sheep, volume):
        self.sheep, self.volume = sheep, volume
        self.longest_s = 0.0

    @classmethod
    async def open(cls, node, name="disk"):
        return cls(node.sheep, await node.sheep.decrypted_volumes.open(name))

    async def _ask(self, request, *arguments):
        def start(done):
            with self.sheep.batcher:
                request(*arguments, done)

        began = trio.current_time()
        with trio.fail_after(ANSWER_S):
            answer = await completed(start)
        self.longest_s = max(self.longest_s, trio.current_time() - began)
        return answer

    async def read(self, offset):
        return bytes(await self._ask(self.volume.read, offset, BLOCK))

    async def write(self, offset, data):
        await self._ask(self.volume.write, offset, data)

    async def flush(self):
        await self._ask(self.volume.flush)

    async def zero(self, offset, length):
        await self._ask(self.volume.write_zeroes, offset, length, True)

    async def trim(self, offset, length):
        await self._ask(self.volume.discard, offset, length)


class SharedDisk:
    """Several guests on one volume of objects of 1 MiB.

    The first block of each object has one request at a time, through any guest, so each read has one right answer.
    Meanwhile other requests write and trim the second block, which frees the object whenever the first one is zeros.
    """

    def __init__(self, guests, objects, rng):
        self.guests, self.objects, self.random = guests, objects, rng
        self.going = True
        self.reads = 0
        self._verifier = verifying.Guest(numbers=iter(lambda: rng.getrandbits(64), None))

    def run(self, nursery):
        for index in range(self.objects):
            nursery.start_soon(self._check, index * MiB)
            nursery.start_soon(self._disturb, index * MiB + BLOCK)

    async def _check(self, at):
        while self.going:
            guest, action = self.random.choice(self.guests), self.random.random()
            with self._verifier.write(at // BLOCK, BLOCK, zeros=action >= 0.6) as data:
                await (guest.write(at, data) if action < 0.6 else guest.zero(at, BLOCK if action < 0.8 else MiB))
            for _ in range(2):
                began = self._verifier.history.now()
                self._verifier.check(at // BLOCK, await self.random.choice(self.guests).read(at), began)
                self.reads += 1
                await trio.sleep(self.random.uniform(0, 0.3))

    async def _disturb(self, at):
        while self.going:
            await self.random.choice(self.guests).write(at, b"x" * BLOCK)
            await trio.sleep(self.random.uniform(0, 0.3))
            await self.random.choice(self.guests).trim(at, BLOCK)
            await trio.sleep(self.random.uniform(0, 0.5))


async def make_disk(simulation, hosts, objects, *, policy=0):
    """A cluster with three replicas or shards, and the volume ``disk``; returns a client and the volume's vid."""
    await simulation.start(hosts)
    await simulation.format(copies=3, shift=20, policy=policy)
    dog = simulation.client("dog")
    dog.gateway = 0
    return dog, await dog.create_volume("disk", objects * MiB)
