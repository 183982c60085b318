"""Attaches volumes to hosts, and fences the hosts that lose access (docs/internals/consistency.md#attachments).

The attachments of a volume are a cluster setting, so they follow its name through snapshots, rollbacks and renames, and
go when it is deleted. Each gateway checks every attempt of a client's change against them (``objects.gateway``).

Requests that passed the check may still be in the network or in a queue. So a change of the attachments returns only
after two rounds over all members, within one epoch:

1. ``STORE``: the member has applied the change and stored it. From now on it sends no write of a revoked host.
2. ``FENCE``: everything that other sheep had sent to the member has arrived or never will, and the changes in the
   queues of the volume's objects have ended.

A member that is frozen or cut off does not answer, and leaves the cluster. That starts a new epoch, in which the other
members refuse its requests, and the rounds begin again. It gets the present settings before it serves again.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

import anyio
import cbor2

from sheepdog.daemon.control.catalog.deletions import to_delete
from sheepdog.daemon.control.catalog.portals import Portals
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.transfer import RETRY_S, WAIT_S
from sheepdog.daemon.data.requests.client import ASKED_FROM
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.interfaces import Gateway, PeerCaller
from sheepdog.errors import InvalidParameters, RequestError, TransportError, VdiLocked
from sheepdog.model.attachments import Attachments, canonical_host, is_loopback
from sheepdog.model.node import NodeId
from sheepdog.model.nvme import HostSecrets, checked_nqn, is_nqn
from sheepdog.model.settings import ATTACHED, HOST_SECRETS, IDENTITY, Change
from sheepdog.model.stable_ids import stable_id
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.toolkit.refusals import expect_vid
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands
from sheepdog.wire.extensions import ATTACHMENTS, AttachmentStep
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

T = TypeVar("T")
Review: TypeAlias = Callable[[bytes, Attachments | None, Attachments | None], list[Change]]
"""``review(name, before, after)`` refuses a change by raising, or returns the settings that are stored with it."""

PATIENCE_S = 30.0  # for the two rounds; a client that fails over gives up a silent sheep after 35 s
HOSTS_BYTES_MAX = 4 << 20  # of one member's list of open volumes
PAGE_BYTES_MAX = 64 * 1024  # of one answer to ``hosts``


class VolumeAttachments:
    """Serves the management commands for attachments, and keeps ``writers`` of the sheep's state."""

    def __init__(self, vdis: Vdis, peers: PeerCaller, gateway: Gateway) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._settings = vdis.settings
        self._membership = vdis.membership
        self._peers = peers
        self._gateway = gateway
        self.on_revoked: list[Callable[[str], None]] = []
        """Each is called with a host that has lost an attachment, if only for the moment of a rename."""
        self.portals = Portals(self._state, self._membership, self._ask_portals)
        self.volumes_by_host: dict[str, set[bytes]] = {}
        """The names of the volumes that are attached to each host."""
        self.revisions: dict[str, int] = {}
        """For each of these hosts, a number that changes with its volumes."""
        self._revisions = itertools.count(1)
        self._settings.follow(ATTACHED, self._changed)

    def of(self, name: bytes) -> Attachments | None:
        """The attachments of a volume; ``None`` if it is unrestricted."""
        text = self._settings.text(ATTACHED, name)
        return None if text is None else Attachments.unpack(text)

    def _changed(self, changed: bytes | None) -> None:
        writers = self._state.writers
        for name in [changed] if changed is not None else sorted({*writers, *self._settings.of(ATTACHED)}):
            attachments, before = self.of(name), writers.pop(name, frozenset())
            if attachments is not None:
                writers[name] = frozenset(attachments.hosts)
            for host in sorted(before ^ writers.get(name, frozenset())):
                self._toggle(host, name)
                if host in before:
                    self._revoked(host)
        if changed is None:  # a name may belong to another volume now
            for host in self.volumes_by_host:
                self.revisions[host] = next(self._revisions)
                self._revoked(host)

    def _revoked(self, host: str) -> None:
        for listener in self.on_revoked:
            listener(host)

    def _toggle(self, host: str, name: bytes) -> None:
        names = self.volumes_by_host.setdefault(host, set())
        names ^= {name}
        self.revisions[host] = next(self._revisions)
        if not names:
            del self.volumes_by_host[host], self.revisions[host]

    # ---- management commands

    async def attach(self, command: commands.Attach, review: Review | None = None) -> Fields:
        host, shared = self._host(command.host), command.shared
        if is_loopback(host) and all(node.id.host != host for node in self._state.members):
            raise InvalidParameters(f"{host} is a loopback address; give the address that 'dog node list' shows")
        return await self._change(command, lambda now: (now or Attachments()).with_host(host, shared=shared), review)

    async def detach(self, command: commands.Detach, review: Review | None = None) -> Fields:
        host = None if command.all else self._host(command.host)

        def change(now: Attachments | None) -> Attachments:
            if now is None:
                raise RequestError(
                    "it is unrestricted, so every host can write to it; to exclude a host, attach another one",
                    result=Result.VDI_NOT_LOCKED,
                )
            return Attachments() if host is None else now.without_host(host)

        return await self._change(command, change, review)

    async def unrestrict(self, command: commands.Unrestrict, review: Review | None = None) -> Fields:

        def change(now: Attachments | None) -> None:
            if now is not None and now.hosts:
                raise VdiLocked(f"it is attached to {', '.join(now.hosts)}; detach all hosts first")

        return await self._change(command, change, review)

    def _host(self, given: str) -> str:
        """The host that a command names; by default the one that sent it."""
        return canonical_host(given or ASKED_FROM.get() or self._state.me.id.host)

    async def _change(
        self,
        command: commands.OfVolume,
        change: Callable[[Attachments | None], Attachments | None],
        review: Review | None,
    ) -> Fields:
        name = command.name
        await self._settings.complete()
        async with self._vdis.sequencer.exclusive() as lock:
            found = await self._vdis.lookup(lock, name)
            vid = to_delete(found)  # also of a volume whose inode is unavailable
            expect_vid(command.vid, vid)
            before = self.of(name)
            after = change(before)
            more = [] if review is None else review(name, before, after)
            text = None if after is None else after.pack()
            if after is not None and any(map(is_nqn, after.hosts)):
                await self._give_identity(name, found)
            if after != before:
                await self._settings.change([Change(ATTACHED, name, text), *more])
                logger.info("volume %s is now %s", decode_name(name), text or "unrestricted")
        # Also without a change: this may repeat a command that was interrupted here.
        await self.fence(vid)
        return {"attached": text}

    # ---- NVMe hosts

    async def _give_identity(self, name: bytes, found: LookupResult) -> None:
        """NVMe hosts know a volume by its stable id, so it needs one. The caller holds the cluster-wide lock."""
        if name not in self._settings.of(IDENTITY):
            vid, header = found.found()
            await self._settings.change([Change(IDENTITY, name, stable_id(vid, header.create_time))])

    async def _ask_portals(self) -> dict[NodeId, list[str]]:
        return (await self._gather(AttachmentStep.PORTALS, str))[0]

    async def set_secrets(self, command: commands.HostSecrets) -> Fields:
        host, given = checked_nqn(command.host), command.secrets
        text = HostSecrets.parse(given).pack() if given else None
        await self._settings.complete()
        await self._settings.change([Change(HOST_SECRETS, host.encode(), text)])
        await self.fence(0)  # every member has the secrets on return
        return {}

    # ---- fencing

    async def fence(self, vid: int) -> None:
        """Waits until no write that the current attachments or active paths forbid can be applied to the volume.

        :raises RequestError: AGAIN if that is not certain yet.
        """
        silent: dict[NodeId, None] = {}
        with anyio.move_on_after(PATIENCE_S):
            while True:
                view = self._view()
                for step in (AttachmentStep.STORE, AttachmentStep.FENCE):
                    silent = dict.fromkeys(view[1])
                    async with anyio.create_task_group() as tasks:
                        for node in view[1]:
                            tasks.start_soon(self._repeat, node, step, vid, silent)
                if view[1] and self._state.serving and self._view() == view:
                    return
                await anyio.sleep(RETRY_S)
        who = ", ".join(node.text for node in silent) or "the cluster"
        raise RequestError(
            f"the change is recorded, but {who} did not confirm it within {PATIENCE_S:.0f} s, so earlier writes may "
            "still be applied; check 'dog cluster health' and repeat the command",
            result=Result.AGAIN,
        )

    def _view(self) -> tuple[int, list[NodeId]]:
        return self._state.epoch, [member.node.id for member in self._membership.members()]

    async def _repeat(self, node: NodeId, step: AttachmentStep, vid: int, silent: dict[NodeId, None]) -> None:
        """Asks a member until it has done the step, or has left."""
        while node in self._view()[1]:
            request = _request(step, self._membership.position, vid)
            try:
                here = node == self._state.me.id
                result = (await (self.answer(request) if here else self._peers.call(node, request))).result
                if result == Result.SUCCESS:
                    break
            except TransportError as error:
                logger.debug("node=%s did not confirm a change of attachments: %s", node.text, error)
            await anyio.sleep(RETRY_S)
        del silent[node]

    async def answer(self, request: Request) -> Response:
        """ATTACHMENTS: SUCCESS when the step is done, AGAIN after a while."""
        step = request.offset
        if step in (AttachmentStep.HOSTS, AttachmentStep.PORTALS):
            entries = self._hosts_here(request.cow_oid) if step == AttachmentStep.HOSTS else list(self.portals.here)
            return sized(request, cbor2.dumps(entries))
        if step not in (AttachmentStep.STORE, AttachmentStep.FENCE):
            return Response(Result.INVALID_PARMS)
        with anyio.move_on_after(WAIT_S):
            await self._membership.reached(request.oid)
            if self._state.serving:
                await (self._settings.store() if step == AttachmentStep.STORE else self._gateway.fence(request.cow_oid))
                return Response()
        return Response(Result.AGAIN)

    # ---- where volumes are in use

    def _hosts_here(self, only_vid: int) -> list[tuple[int, str]]:
        opened = self._vdis.steps.opened.hosts()
        return [(vid, host or self._state.me.id.host) for vid, host in opened if only_vid in (0, vid)]

    async def hosts(self, command: commands.Hosts) -> Fields:
        answers, silent = await self._gather(
            AttachmentStep.HOSTS, lambda pair: (int(pair[0]), str(pair[1])), command.vid
        )
        pairs = [pair for its in answers.values() for pair in its] + self._hosts_here(command.vid)
        for known in self._state.vdis.with_locks():
            pairs += [(known.vid, node.host) for node in known.lock_owners]
        return {"silent": silent, **_page([pair for pair in pairs if command.vid in (0, pair[0])], command.after)}

    async def _gather(
        self, step: AttachmentStep, parse: Callable[[Any], T], vid: int = 0
    ) -> tuple[dict[NodeId, list[T]], list[str]]:
        """The entries that the other members list for a step, and the members that did not answer in time."""
        found: dict[NodeId, list[T]] = {}
        silent = dict.fromkeys(self._membership.other_members())

        async def ask(node: NodeId) -> None:
            request = _request(step, vid=vid)
            request.data_length = HOSTS_BYTES_MAX
            try:
                response = await self._peers.call(node, request)
                if response.result == Result.SUCCESS:
                    found[node] = list(map(parse, cbor2.loads(response.body)))
                    del silent[node]
            except (TransportError, cbor2.CBORDecodeError, ValueError, TypeError, LookupError) as error:
                logger.info("node=%s did not report its %s: %s", node.text, step.name.lower(), error)

        with anyio.move_on_after(WAIT_S):
            async with anyio.create_task_group() as tasks:
                for node in list(silent):
                    tasks.start_soon(ask, node)
        return found, [node.text for node in silent]


def _page(pairs: list[tuple[int, str]], after: int) -> Fields:
    """The hosts of the volumes behind ``after``, as far as they fit into one answer."""
    by_vid: dict[int, list[str]] = {}
    for vid, host in sorted(set(pairs)):
        if vid > after:
            by_vid.setdefault(vid, []).append(host)
    found: list[Any] = []  # Any: what CBOR carries
    room = PAGE_BYTES_MAX
    for entry in by_vid.items():
        room -= len(cbor2.dumps(entry))
        if room < 0 and found:
            break
        found.append(entry)
    return {"hosts": found, "more": len(found) < len(by_vid)}


def _request(step: AttachmentStep, position: int = 0, vid: int = 0) -> Request:
    return Request(ATTACHMENTS, oid=position, cow_oid=vid, offset=step)
