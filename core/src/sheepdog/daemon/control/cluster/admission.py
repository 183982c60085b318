"""Who may join, and how the replicated state reaches a joiner.

The oldest admitted member judges every joiner, in the order of joining, before anything changes. An accepted joiner
copies the state as it stood when its acceptance was delivered; every admitted member keeps such a frozen copy until
the joiner has one, so it does not matter which of them dies. Only the member that the joiner asks encodes its copy.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, replace
from typing import Any

import cbor2

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import ClusterFacts, Fields, Greeting
from sheepdog.daemon.schemes import missing
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import VdiPicture
from sheepdog.errors import ProtocolError
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.disk_classes import NO_CLASSES
from sheepdog.model.features import ALWAYS_ON, Feature, listed
from sheepdog.model.limits import VIDS
from sheepdog.model.node import Node, VnodeMode
from sheepdog.model.vdi_state import VdiState
from sheepdog.model.vid_bitmap import VidBitmap
from sheepdog.wire.opcodes import SHEEP_PROTO_VER

OLDER_MEMBER = (
    "a member runs a release before 1.5, beside which this one cannot run; upgrade all hosts to 1.5 first, or stop the "
    "cluster and upgrade them together"
)


@dataclass(frozen=True, slots=True)
class Member:
    """One node of the driver's view. Only admitted ones count for epochs, rings and the lock."""

    node: Node
    greeting: Greeting
    admitted: bool = False
    refused: bool = False
    complete: bool = False  # all of its inventory has been delivered
    inventory: tuple[VdiState, ...] = ()

    @property
    def pending(self) -> bool:
        """Whether it has been neither admitted nor refused yet."""
        return not self.admitted and not self.refused

    def reports(self, flag: str) -> bool:
        """Whether that field of its ``host_reports.Report`` was set when it joined."""
        report = self.greeting.directory.get("report")
        return isinstance(report, dict) and report.get(flag) is True

    def admit(self) -> Member:
        """The member as admitted, without the parts of its greeting that are now in the replicated state."""
        own = {key: value for key, value in self.greeting.directory.items() if key == "report"}
        greeting = replace(self.greeting, members=(), classes=NO_CLASSES, inventory=(), unfinished=(), directory=own)
        return replace(self, admitted=True, inventory=(), greeting=greeting)


class DirectoryGuard:
    """Checks the directories of joiners and of this sheep; see ``directory_check``. This one accepts all of them."""

    def greeting(self) -> Fields:
        """What this sheep says about its directories when it joins."""
        return {}

    def is_suspect(self, joiner: Member) -> bool:
        """Whether ``objection`` has to be asked."""
        return False

    async def objection(self, joiner: Member) -> str | None:
        """Why the joiner must be refused for its directory; ``None`` if it may join."""
        return None

    def admitted(self, member: Member) -> None:
        """The member has been admitted, with its whole greeting."""

    async def prepare(self, before: tuple[Node, ...], epoch: int) -> str | None:
        """Makes the disks of this sheep fit to serve, or returns why they must not.

        :param before: the members of ``epoch``, the last one in which the cluster may have counted on this sheep.
        """
        return None

    async def serving(self) -> None:
        """The config file is written, and the sheep is about to serve."""

    def session_ended(self, *, on_purpose: bool) -> None:
        """:param on_purpose: the sheep gave up its membership."""


class MetadataPort:
    """What the membership needs of the cluster's metadata; see ``daemon.control.metadata``. This one has none."""

    def greeting(self) -> tuple[int, ...]:
        """How new this sheep's copy is."""
        return ()

    def supersedes(self, greeting: Greeting) -> bool | None:
        """Whether the joiner's epoch follows a later start than that of the waiting cluster, or an earlier one.

        Returns ``None`` if it is the same start, or the copies do not tell.
        """
        return None

    def is_awaited(self) -> bool:
        """Whether the waiting cluster must not start yet, because a member is sending a newer copy."""
        return False

    def is_current(self) -> bool:
        """Whether the members of the waiting cluster are known to have all that was acknowledged in its last epoch."""
        return True

    def pending_spent(self) -> Container[int]:
        """The vids that are spent in the copy with which the waiting cluster would start. The table lacks that."""
        return ()

    async def begin(self, epoch: int) -> None:
        """The cluster is about to run in this epoch, and the stored copy says so."""

    async def store(self) -> None:
        """Stores this sheep's copy, or logs why it cannot."""

    async def ensure_stored(self) -> None:
        """As ``store``, unless the file has all changes."""


def strategy(auto: bool) -> str:
    """How log lines call the two ways to number vnodes."""
    return "auto" if auto else "fixed"


def configuration(state: SheepState) -> dict[str, Any]:  # Any: the types of these fields
    """The fields of ``ClusterFacts`` that the state has."""
    return {
        "ctime": state.ctime, "epoch": state.epoch, "flags": state.flags, "copies": state.copies,
        "copy_policy": state.copy_policy, "block_size_shift": state.block_size_shift, "store": state.store_name,
        "recovery_disabled": state.recovery_disabled,
    }  # fmt: skip


def adopt_configuration(state: SheepState, facts: ClusterFacts) -> None:
    """The state has the configuration of a greeting or a transfer. The caller sets the epoch."""
    state.ctime, state.flags = facts.ctime, ClusterFlag(facts.flags)
    state.copies, state.copy_policy = facts.copies, facts.copy_policy
    state.block_size_shift, state.store_name = facts.block_size_shift, facts.store
    state.recovery_disabled = facts.recovery_disabled


def _feature_refusal(state: SheepState, members: Mapping[Any, Member], greeting: Greeting) -> str | None:
    if not greeting.knows >= ALWAYS_ON:
        return "this sheep runs a release before 1.5, which the cluster does not accept; upgrade the sheep"
    if unknown := state.features.on - greeting.knows:
        return f"the cluster uses {listed(unknown)}, which this release does not know; upgrade the sheep"
    # After an outage, the joiner can be the first one to remember a feature.
    for member in members.values():
        if member.admitted and (unknown := greeting.features.on - state.features.on - member.greeting.knows):
            return f"the cluster uses {listed(unknown)}, which {member.node.id.text} does not know; upgrade it first"
    return None


def explained(reason: str) -> str:
    """A refusal for the joiner's log. An older member can only name the features that it lacks."""
    return f"{OLDER_MEMBER} ({reason})" if Feature.SPENT_IDS in reason else reason


def refusal(state: SheepState, members: Mapping[Any, Member], joiner: Member) -> str | None:
    """Why ``joiner`` must not become a member (the words for its log), or ``None`` when it may.

    :param members: all members, by node id; the admitted ones are the cluster.
    """
    greeting = joiner.greeting
    if greeting.proto != SHEEP_PROTO_VER:
        return f"invalid protocol version: {SHEEP_PROTO_VER}, {greeting.proto}"
    if state.ctime and greeting.ctime and state.ctime != greeting.ctime:
        return f"joining node ctime doesn't match: {greeting.ctime} vs {state.ctime}"
    if reason := _feature_refusal(state, members, greeting):
        return reason
    if greeting.vnode_mode is not state.mode:
        how = "with" if state.mode is VnodeMode.DISK else "without"
        return (
            f"failed to join for vnode mode unmatch.  cluster:{state.mode.value}, "
            f"joined:{greeting.vnode_mode.value}; start every sheep of this cluster {how} --disk-vnodes"
        )
    for policy, coding in state.codings.items():
        theirs = greeting.codings.get(policy, coding)
        if theirs != coding:
            return (
                f"volumes with policy 0x{policy:02x} use {coding.text} in this cluster, but {theirs.text} on the "
                "joining sheep"
            )
        if coding not in greeting.installed:
            return f"volumes of this cluster need {missing(coding)}"
    for member in members.values():
        if member.admitted and not member.greeting.speaks & greeting.speaks:
            tls, plain = ("it", member.node.id.text) if greeting.speaks & messages.TLS else (member.node.id.text, "it")
            return (
                f"{tls} accepts only TLS, and {plain} does not use it; to migrate a cluster, add plain=anywhere to "
                "--transport tls:cert=FILE"
            )
    if sum(member.admitted for member in members.values()) >= state.mode.nodes_max:
        return f"failed to join, the cluster has {state.mode.nodes_max} members, which is the maximum"
    if greeting.gateway or not (state.ctime or greeting.ctime):
        return None
    if state.ctime:
        auto = bool(state.flags & ClusterFlag.AUTO_VNODES)
    else:
        # The cluster is not formatted yet, and the joiner is. The storage nodes that are already members decide.
        storing = [member for member in members.values() if member.admitted and not member.greeting.gateway]
        auto = storing[0].greeting.auto_vnodes if storing else greeting.auto_vnodes
    if greeting.auto_vnodes != auto:
        return (
            "failed to join for vnodes strategy unmatch.  "
            f"cluster:{strategy(auto)}, joined:{strategy(greeting.auto_vnodes)}"
        )
    return None


@dataclass(frozen=True, slots=True)
class Transfer(ClusterFacts):
    """The replicated state as one member had it right after a joiner was accepted.

    The sender drops what belongs to features that it does not know. If the epoch is new, ``classes`` are those of
    the epoch before too.
    """

    position: int  # number of the event that accepted the joiner
    status: ClusterStatus
    epoch_nodes: tuple[Node, ...]  # members of ``epoch`` as logged
    before_nodes: tuple[Node, ...]  # members of the newest epoch before the joiner was accepted
    advanced: bool  # its acceptance began ``epoch``
    members: tuple[Member, ...]
    vdis: VdiPicture
    claims: Any
    extras: Fields

    def refusal(self, state: SheepState) -> str | None:
        """Why a joiner with that state must not adopt this one."""
        if not self.knows >= ALWAYS_ON:
            return OLDER_MEMBER
        if state.ctime == self.ctime and (unknown := state.features.on - self.knows):
            return f"the cluster uses {listed(unknown)}, which its oldest member does not know; upgrade that one first"
        return None

    def pack(self) -> bytes:
        """CBOR, of any length."""
        states = self.vdis.states()
        known = {state.vid for state in states}
        return cbor2.dumps(
            {
                **self.packed_facts(),
                "pos": self.position,
                "status": int(self.status),
                "nodes": messages.pack_records(self.epoch_nodes),
                "before": messages.pack_records(self.before_nodes),
                "lifted": self.advanced,
                "members": [
                    {
                        "node": member.node.pack(),
                        "greeting": member.greeting.pack(),
                        "admitted": member.admitted,
                        "refused": member.refused,
                        "complete": member.complete,
                        # An admitted member's inventory is in the table already.
                        "vdis": [] if member.admitted else [messages.pack_state(state) for state in member.inventory],
                    }
                    for member in self.members
                ],
                "vdis": [messages.pack_state(state) for state in states],
                "used": [vid for vid in self.vdis.unspent(self.vdis.in_use) if vid not in known],
                "deleted": [vid for vid in self.vdis.unspent(self.vdis.deleted) if vid not in known],
                "free": [vid for vid in sorted(known) if vid not in self.vdis.in_use],
                "claims": self.claims,
                "extras": self.extras,
            }
        )

    @classmethod
    def unpack(cls, data: bytes) -> Transfer:
        """The state inside ``data``.

        :raises ProtocolError: it is malformed.
        """
        fields = messages.decode_map(data)
        integer, octets = messages.integer, messages.octets
        members = []
        for entry in messages.sequence(fields, "members"):
            if not isinstance(entry, dict):
                raise ProtocolError("a member is malformed")
            members.append(
                Member(
                    node=Node.unpack(octets(entry, "node")),
                    greeting=Greeting.unpack(octets(entry, "greeting")),
                    admitted=bool(integer(entry, "admitted")),
                    refused=bool(integer(entry, "refused")),
                    complete=bool(integer(entry, "complete")),
                    inventory=tuple(messages.unpack_states(entry.get("vdis", []))),
                )
            )
        known = {state.vid: state for state in messages.unpack_states(fields.get("vdis"))}
        deleted = [vid for vid, state in known.items() if state.deleted] + _vids(fields, "deleted")
        free = set(_vids(fields, "free")).difference(deleted)
        in_use = [vid for vid in known if vid not in free] + _vids(fields, "used") + deleted
        vdis = VdiPicture(known, VidBitmap(in_use), VidBitmap(deleted))
        extras = fields.get("extras", {})
        try:
            status = ClusterStatus(integer(fields, "status"))
        except ValueError as error:
            raise ProtocolError(str(error)) from None
        return cls(
            **cls.facts_in(fields),
            position=integer(fields, "pos"),
            status=status,
            epoch_nodes=messages.unpack_records(fields, "nodes"),
            before_nodes=messages.unpack_records(fields, "before"),
            advanced=bool(integer(fields, "lifted")),
            members=tuple(members),
            vdis=vdis,
            claims=fields.get("claims", []),
            extras=extras if isinstance(extras, dict) else {},
        )


def _vids(fields: Fields, key: str) -> list[int]:
    vids = messages.sequence(fields, key)
    if not all(isinstance(vid, int) and 0 <= vid < VIDS for vid in vids):
        raise ProtocolError(f"field {key!r} is not a list of volumes")
    return vids
