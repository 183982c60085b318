"""What the hosts have reported about their directories, and what follows from it.

A host reports when it joins and whenever its generation has grown. It stores a generation before it reports it, so a
host that comes back with a lower one has lost data for certain. Generations only grow, which means that knowledge from
any source can be merged in any order.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.identity import LEFT, Seen
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError
from sheepdog.model.node import NodeId

SEEN_MAX = 128  # hosts that one greeting tells about, so that it fits into a payload


@dataclass(frozen=True, slots=True)
class Report:
    """What one host says about itself; see also ``HostRecord`` and ``Identity``.

    :param empty: the base directory has never been part of this cluster.
    :param former: the address under which the directory was used last, if that was another one.
    :param epoch: the newest epoch that the host took part in.
    :param lossy_epoch: the host has lost some of what it stored up to this epoch.
    :param grace_s: its option ``--resume-after``; 0 without it.
    :param restarted: this is the first session of its process, and the process before was stopped in order.
    :param awaits_disks: is always set. Release 1.5 would otherwise not wait for the disks of any member.
    :param disk_given_up: it joins with fewer disks than it had, which needs a new epoch.
    """

    generation: int = 0
    base: str = ""
    mount: str = "/"
    empty: bool = False
    former: str = ""
    accepted: bool = False
    epoch: int = 0
    last_clean_epoch: int = 0
    lossy_epoch: int = 0
    incomplete: bool = False
    ending: str = LEFT
    grace_s: int = 0
    restarted: bool = False
    awaits_disks: bool = True
    disk_given_up: bool = False

    def pack(self) -> Fields:
        return asdict(self)

    @classmethod
    def unpack(cls, packed: Any) -> Report | None:  # Any: what CBOR carries
        """The report; ``None`` if it is malformed."""
        if not isinstance(packed, dict):
            return None
        values = {row.name: packed[row.name] for row in fields(cls) if row.name in packed}
        defaults = cls()
        valid = all(type(value) is type(getattr(defaults, name)) for name, value in values.items())
        return cls(**values) if valid else None


class HostReports:
    """The reports of the present members, and the newest generation of every host that the cluster has had."""

    def __init__(self, state: SheepState, ctime: int, seen: Mapping[str, Seen]) -> None:
        """:param seen: what this host has stored about the cluster ``ctime``."""
        self.members: dict[NodeId, Report] = {}
        self.former_addresses: set[str] = set()
        """Those whose directories have joined under another address. Only the first report of a host names it."""
        self._state = state
        self._ctime = ctime
        self._seen = dict(seen)

    @property
    def seen(self) -> dict[str, Seen]:
        """By address. A format empties it."""
        if self._state.ctime not in (0, self._ctime):
            self._ctime, self._seen = self._state.ctime, {}
        return self._seen

    def admit(self, node: NodeId, report: Report) -> None:
        """Records the report with which a member has joined."""
        self.members[node] = report
        self.former_addresses = (self.former_addresses | {report.former}) - {node.text, ""}

    def learn(self, address: str, seen: Seen) -> None:
        """Records that the host at ``address`` has reached at least this generation."""
        if seen.generation > self.generation(address):
            self.seen[address] = seen

    def generation(self, address: str) -> int:
        """The newest one that is known of the host; 0 if the host is unknown."""
        return self.seen.get(address, Seen(0, "")).generation

    def is_outdated(self, node: NodeId, report: Report) -> bool:
        """Whether the host has had newer content than it has now. An empty directory is the extreme case."""
        return report.generation < self.generation(report.former or node.text)

    def has_data(self, node: NodeId, epoch: int, newest_epoch: int) -> bool:
        """Whether the node is a member and still has everything that it stored in ``epoch``."""
        report = self.members.get(node)
        if report is None or report.empty or report.former or report.incomplete or self.is_outdated(node, report):
            return False
        return epoch > report.lossy_epoch or epoch == newest_epoch

    # ---- between hosts

    def pack_seen(self, count: int | None = None) -> Fields:
        """:param count: only so many hosts, those that follow this one in the order of addresses."""
        me = self._state.me.id.text
        addresses = sorted(self.seen, key=lambda address: (address <= me, address))[:count]
        return {address: list(self.seen[address]) for address in addresses}

    def merge_seen(self, packed: Any) -> None:  # Any: what CBOR carries
        """Learns what ``pack_seen`` made on another host, and skips what is malformed."""
        for address, entry in packed.items() if isinstance(packed, dict) else ():
            match address, entry:
                case str(), [int(generation), str(mount), *_]:
                    self.learn(address, Seen(generation, mount))

    def export(self) -> Fields:
        """The state for a joiner."""
        members = [{"node": node.pack(), "report": report.pack()} for node, report in self.members.items()]
        return {"seen": self.pack_seen(), "members": members, "former": sorted(self.former_addresses)}

    def restore(self, packed: Any) -> None:  # Any: what CBOR carries
        """Takes over what ``export`` made; ``None`` leaves no members.

        :raises ProtocolError: it is malformed.
        """
        self.members = {}
        if not isinstance(packed, dict):
            return
        self.merge_seen(packed.get("seen"))
        self.former_addresses = set(map(str, messages.sequence(packed, "former"))) if "former" in packed else set()
        for entry in messages.sequence(packed, "members"):
            if not isinstance(entry, dict):
                raise ProtocolError("the report of a member is malformed")
            if (report := Report.unpack(entry.get("report"))) is not None:
                self.members[messages.node_id_field(entry, "node")] = report
