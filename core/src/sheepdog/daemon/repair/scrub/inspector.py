"""Verifies and hashes the shards of an object on its replica nodes, for a repair or a resync."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import count
from struct import Struct

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.verdicts import Inspection, Verdict
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.transfer.asking import require_checked
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    ObjectNotFound,
    RequestError,
    ShardCorrupt,
    StoreDeviceError,
)
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import INSPECT
from sheepdog.wire.header import Request, Response

PART_BYTES = 1 << 20
_INSPECTION = Struct("<B20s?")


@dataclass(eq=False, repr=False)
class Inspector:
    """Inspects the shards of this node, and asks other nodes to inspect theirs.

    :param _shards: ``None`` on a gateway.
    """

    _state: SheepState
    _shards: Shards | None
    _peers: PeerPool
    _executor: Executor

    async def inspect_all(self, oid: int, placement: Placement) -> dict[NodeId, Inspection]:
        """The verdict and the digest of each replica node's shard, in their order.

        :raises SheepdogError: a node does not answer.
        """
        found: dict[NodeId, Inspection] = {}
        # One node after the other, because no client waits for a comparison.
        for index, node in placement.positions.items():
            key = ShardKey(oid, REPLICA if placement.identical else index)
            if node == self._state.me.id:
                found[node] = await self.inspect(key)
                continue
            response = await self._peers.call(node, self.request(key, placement))
            if response.result:
                raise RequestError(f"oid={oid:016x} cannot be compared on {node.text}", result=response.result)
            verdict, digest, is_unproven = _INSPECTION.unpack_from(response.variant)
            found[node] = Inspection(Verdict(verdict), digest, is_unproven)
        return found

    def request(self, key: ShardKey, placement: Placement, body: bytes = b"") -> Request:
        """An INSPECT request. With a digest as its body, it has the node accept that content as right."""
        return Request(
            INSPECT, epoch=self._state.epoch, oid=key.oid, ec_index=max(key.index, 0),
            copy_policy=0 if placement.identical else placement.policy, body=body,
        )  # fmt: skip

    async def inspect(self, key: ShardKey) -> Inspection:
        """The verdict and the digest of the local shard."""
        assert self._shards is not None, "asked of a sheep with a store"
        await self._shards.changes_ended(key)
        store = self._shards.store
        require_checked(self._shards, key)
        try:
            verdict = await self._verify(self._shards, key)
            digest = await self._executor.run(partial(store.stored_digest, key))
            return Inspection(verdict, digest, self._shards.is_unproven)
        except ObjectNotFound:
            return Inspection(Verdict.MISSING)
        except StoreDeviceError as error:
            self._shards.disk_failed(error)
            raise

    async def _verify(self, shards: Shards, key: ShardKey) -> Verdict:
        """Compares the shard with its checksums."""
        verify, verdict = partial(shards.store.verify, key, length_bytes=PART_BYTES), Verdict.RIGHT
        try:
            for offset in count(0, PART_BYTES):
                part = await self._executor.run(partial(verify, offset_bytes=offset))
                if not part.complete:
                    verdict = Verdict.UNKNOWN
                if part.count < PART_BYTES:
                    break
        except ShardCorrupt as error:
            shards.corrupt(error)
            return Verdict.CORRUPT
        return verdict

    async def respond(self, key: ShardKey) -> Response:
        """The response to another node's INSPECT of the local shard."""
        inspection = await self.inspect(key)
        return Response(variant=_INSPECTION.pack(inspection.verdict, inspection.digest, inspection.is_unproven))
