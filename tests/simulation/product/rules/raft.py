"""Checks the rules of Raft on the messages that leave each server."""

from dataclasses import dataclass, field

from pysyncobj.transport import TCPTransport

from sheepdog_cluster_raft.journal import LATEST, Frame, Latest, frames, pack_voters, unpack_snapshot

from ..hosts import BASE
from ..system.kernel import kernel
from . import hooks
from .stored import durable_content, durable_file, edition


@dataclass
class StoredLog:
    """What a power cut would leave of a voter's journal."""

    edition: object = None
    data: bytes = b""  # its frames
    terms: dict = field(default_factory=dict)  # of the entries, by index
    vote: tuple = (0, None)

    def add(self, kind, *fields):
        if kind == Frame.ENTRY:
            self.terms[fields[0]] = fields[1]
        elif kind in (Frame.CUT, Frame.CLEAR):
            self.terms = {index: term for index, term in self.terms.items() if fields and index < fields[0]}
        elif kind == Frame.VOTE:
            self.vote = fields


class Raft:
    def __init__(self, world):
        self._world = world
        self._leaders, self._votes, self._logs = {}, {}, {}
        self._snapshots = {}  # by edition of the file, its last entry
        self._committed = 0, 0  # the index and the term of the last such entry
        hooks.before(TCPTransport, "send", self._sent)
        hooks.after(Latest, "write", self._noted)

    @property
    def leader(self):
        """The host of the newest one."""
        return self._leaders[max(self._leaders)]

    def _log(self, host):
        file, log = durable_file(host, f"{BASE}/raft/journal"), self._logs.get(host) or StoredLog()
        if edition(file) != log.edition:
            data = durable_content(file)
            log, end = log if data.startswith(log.data) else StoredLog(), 0
            for fields, end in frames(data[len(log.data) :]):  # noqa: B007  the last end counts
                log.add(*fields)
            log.edition, log.data, self._logs[host] = edition(file), data[: len(log.data) + end], log
        return log

    def _has(self, host, index, term):
        if host.name in self._world.damaged or self._log(host).terms.get(index) == term:
            return True
        file = durable_file(host, f"{BASE}/raft/snapshot")
        if file is not None and edition(file) not in self._snapshots:
            (_, (_, last, _), *_), _ = unpack_snapshot(durable_content(file), f"the snapshot of {host.name}")
            self._snapshots[edition(file)] = last
        return self._snapshots.get(edition(file), 0) >= index

    def _noted(self, latest, directory, _, **__):
        """A voter that loses its log goes by this list, and would form a cluster of its own with an earlier one."""
        host, path, voters = kernel.current.process.host, f"{directory}/{LATEST}", pack_voters(latest.voters)
        file = host.find(path)
        if host.name not in self._world.damaged and file and voters in file.read(0, file.size):
            assert voters in durable_content(durable_file(host, path)), (
                f"{host.name} has not flushed its list of voters"
            )

    def _sent(self, transport, node, message):
        host, server, kind = kernel.current.process.host, transport._syncObj, message["type"]
        if kind == "append_entries":
            self._led(host, server, message)
        if host.name in self._world.damaged or not server.votes:
            return
        if kind in ("request_vote", "response_vote"):
            kernel.marks["a vote"] += 1
            term, chosen = message["term"], node.id if kind == "response_vote" else server.address
            assert self._votes.setdefault((host, term), chosen) == chosen, f"{host.name} votes twice in term {term}"
            assert self._log(host).vote == (term, chosen), (
                f"{host.name} votes in term {term}, but has not stored that vote"
            )
        elif kind == "next_node_idx" and message["success"]:
            index, first = message["next_node_idx"] - 1, server.entries[0][1]
            if index >= first:
                is_stored = self._has(host, index, server.entries[index - first][2])
                assert is_stored, f"{host.name} acknowledges entry {index}, but has not stored it"
            assert self._log(host).vote[0] >= message["term"], f"{host.name} has not stored term {message['term']}"
            kernel.marks["rule: an acknowledged entry is durable"] += 1

    def _led(self, host, server, message):
        term, entries = message["term"], server.entries
        kernel.marks["a leader sends its snapshot"] += "serialized" in message
        if term not in self._leaders and term > max(self._leaders, default=0):
            index, its_term = self._committed
            at = index - entries[0][1]
            has_it = at < 0 or (at < len(entries) and entries[at][2] == its_term)
            assert has_it, f"{host.name} leads in term {term} without the committed entry {index}"
        leader = self._leaders.setdefault(term, host)
        assert leader is host, f"{leader.name} and {host.name} both lead in term {term}"
        index = message["commit_index"]
        if index > self._committed[0] and index >= entries[0][1]:
            self._committed = index, entries[index - entries[0][1]][2]
            voters = {address.partition(":")[0] for address in server.voters.addresses}
            having = [one.name for one in self._world.hosts if self._has(one, *self._committed)]
            # A list of voters counts from its entry on, so an earlier entry has had a majority of another list.
            needed = len(voters) // 2 + 1 if index >= server.voters.index else 1
            assert len(having) >= needed, f"{host.name} commits entry {index}, which only {having} have stored"
