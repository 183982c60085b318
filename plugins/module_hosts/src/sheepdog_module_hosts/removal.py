"""Removes nodes permanently: takes away their votes and certificates, and records that they will not return.

The votes go first, and everything else is one change of settings, so an interrupted removal can be repeated.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection

import anyio

from sheepdog.api import InvalidParameters, Node, NodeId, plural
from sheepdog.modules import Change, ModuleContext, Survey, host_rules, node_names, subjects, unsafe
from sheepdog_module_hosts.tables import HostTables

logger = logging.getLogger(__name__)

LEAVE_S = 20.0  # a node that hangs instead of stopping is dropped within this time
POLL_S = 0.05


class HostRemoval:
    """Checks and records a removal. The node itself keeps removed nodes out."""

    def __init__(self, context: ModuleContext, tables: HostTables) -> None:
        self._state = context.state
        self._settings = context.tables
        self._tables = tables
        self._surveyor = context.hosts
        self._member = context.member

    def names(self) -> list[str]:
        """The names of the removed nodes."""
        return sorted(name.decode("ascii", "replace") for name in self._settings.of(subjects.REMOVED))

    def is_revoked(self, node: NodeId) -> bool:
        """See ``NodeState.revoked``."""
        keys = (self._settings.text(subjects.HOST_CERTIFICATES, node.text.encode()) or "").splitlines()
        return bool(keys) and all(key.encode() in self._settings.of(subjects.REVOKED) for key in keys)

    async def remove(self, nodes: Collection[Node], away: Collection[NodeId], *, lost: bool, force: bool) -> str:
        """Removes the nodes, and returns ``NodeState.given_up``. The caller holds the cluster-wide lock.

        :param away: nodes that are in maintenance.
        :param lost: the nodes are down, and have not been drained.
        :param force: even if clients use them, or if a lost one has data that no other node has.
        :raises RequestError: HALT, the cluster still needs them.
        :raises InvalidParameters: this sheep is one of them.
        """
        removed = self.names()
        survey = await self._surveyor.counted_survey()
        present = [node for node in survey.ring.nodes if any(node.id == one.id for one in nodes)]
        if not present and all(node.id.text in removed for node in nodes):
            return ""
        if any(node.id == self._state.me.id for node in nodes):
            raise InvalidParameters(f"{self._state.me.id.text} cannot remove itself; send the command to another host")
        given_up = ""
        if lost:
            given_up = await self._check_lost(survey, nodes, present, force=force)
        else:
            if any(node.lacks_disks or survey.health.get(node.id, {}).get("absent_disks") for node in nodes):
                given_up = await self._check_absent_disks(survey, nodes, force=force)
            await self._check_drained(survey, nodes, present, force=force)
        self._surveyor.check_unchanged(survey)
        await self._take_votes(survey, nodes, away)
        await self._settings.change(self._changes(nodes))
        logger.info("%s was removed from the cluster", node_names(nodes))
        return given_up

    async def await_departure(self, nodes: Collection[Node]) -> None:
        """Waits for an epoch without the removed nodes. Until then, a start after an outage would wait for them.

        :raises RequestError: HALT, one of them is still a member.
        """
        gone = {node.id for node in nodes}

        def staying() -> list[Node]:
            return [node for node in self._state.ring.nodes if node.id in gone]

        with anyio.move_on_after(LEAVE_S):
            while staying():
                await anyio.sleep(POLL_S)
        if still := staying():
            raise unsafe(
                f"{node_names(still)} was removed, but is still a member after {LEAVE_S:.0f} s; stop it, and repeat "
                "the command"
            )

    async def _check_drained(
        self, survey: Survey, nodes: Collection[Node], present: list[Node], *, force: bool
    ) -> None:
        needed = await self._surveyor.needed(survey.clean_epoch)
        for node in nodes:
            if node not in present and (node.vnodes or node.id in needed):
                raise unsafe(f"{node.id.text} is down and was not drained; start it and drain it, or use --lost")
            if node.id in needed or (node.space and not node.drain_zones):
                raise unsafe(f"{node.id.text} still has data; run 'dog node drain {node.id.text}' until it ends")
            if not force and (count := survey.health.get(node.id, {}).get("open_volumes")):
                raise unsafe(
                    f"clients have {plural(count, 'volume')} open through {node.id.text}; move them to other hosts, "
                    "or use --force"
                )
        now, later = survey.census, await self._surveyor.census_without(survey, [node.id for node in present])
        for word in ("unreadable", "degraded"):
            if getattr(later.objects, word) > getattr(now.objects, word):
                raise unsafe(
                    f"{node_names(present)} still has data of {later.affected.get(word, 'volumes')} that the other "
                    "nodes lack; see 'dog cluster health'"
                )

    async def _check_absent_disks(self, survey: Survey, nodes: Collection[Node], *, force: bool) -> str:
        """A node without its disks looks drained, but they may have whatever the cluster cannot read."""
        if not (affected := survey.census.affected.get("unreadable")):
            return ""
        loss = f"the absent disks of {node_names(nodes)} may have the only copy of data of {affected}"
        if not force:
            raise unsafe(f"{loss}. Bring them back; if that is impossible, --force gives the data up")
        return loss

    async def _check_lost(self, survey: Survey, nodes: Collection[Node], present: list[Node], *, force: bool) -> str:
        """Returns what the removal gives up, which is nothing without ``force``."""
        if present:
            raise unsafe(f"{node_names(present)} is a running member; drain it, and remove it without --lost")
        loss = await self._surveyor.loss(survey, {node.id for node in nodes}) or ""
        if loss and (affected := survey.census.affected.get("unreadable")):
            loss += f". These volumes may be out of date or incomplete: {affected}"
        if loss and not force:
            raise unsafe(f"{loss}. Start the nodes that are down; if that is impossible, --force gives the data up")
        return loss

    async def _take_votes(self, survey: Survey, nodes: Collection[Node], away: Collection[NodeId]) -> None:
        """Each vote goes to a member that has none, in the zone with the fewest, or else is dropped."""
        leaving = self._votes_of(survey, nodes)
        gone = {node.id for node in nodes}
        voters = [voter for voter in survey.voters if voter not in leaving]
        drained = {node.id for node in survey.ring.nodes if node.drain_zones}
        staying = survey.raft_addresses({*gone, *away})
        heirs = [address for address in survey.raft_addresses({*gone, *away, *drained}) if address not in voters]
        zones = survey.raft_zones
        votes = Counter(zones.get(voter) for voter in voters)
        heirs.sort(
            key=lambda address: (votes[zones[address]], host_rules.host_of(address) in map(host_rules.host_of, voters))
        )
        del heirs[len(leaving) :]
        working = [address for address in (*heirs, *voters) if address in staying]
        if leaving and 2 * len(working) <= len(voters) + len(heirs):
            raise unsafe(
                f"only {len(working)} of {plural(len(voters) + len(heirs), 'raft voter')} would be available without "
                f"{node_names(nodes)}; start the hosts that are down or in maintenance first"
            )
        for number, voter in enumerate(leaving):
            await self._member.replace_voter(voter, heirs[number] if number < len(heirs) else working[0])

    def _votes_of(self, survey: Survey, nodes: Collection[Node]) -> list[str]:
        """The nodes' voters. A member reports its Raft address, but of one that is down only the host is known."""
        told = {survey.health[node.id]["driver"].get("answers_at") for node in nodes if node.id in survey.health}
        hosts = [node.id.host for node in nodes if node.id not in survey.health]
        living = survey.raft_addresses()
        silent = [voter for voter in survey.voters if voter not in living and host_rules.host_of(voter) in hosts]
        if len(silent) > len(hosts):
            raise unsafe(
                f"the raft voters {', '.join(silent)} are all down, and the cluster cannot tell which belongs to "
                f"{node_names(nodes)}; start the others, or remove the whole host"
            )
        return [voter for voter in survey.voters if voter in told or voter in silent]

    def _changes(self, nodes: Collection[Node]) -> list[Change]:
        """A certificate stays valid if another node has it too, as the sheep of one host do."""
        gone = [node.id.text.encode() for node in nodes]
        keys = {
            name: (one.text or "").splitlines() for name, one in self._settings.of(subjects.HOST_CERTIFICATES).items()
        }
        others = keys.keys() - {*gone, *self._settings.of(subjects.REMOVED)}
        shared = {key for name in others for key in keys[name]}
        revoked = sorted({key for name in gone for key in keys.get(name, ())} - shared)
        return [
            *(Change(subjects.REMOVED, name, "removed") for name in gone),
            *(Change(subjects.REVOKED, key.encode(), "") for key in revoked),
            *self._tables.removals(gone),
            *(Change(subjects.HOST, name, None) for name in gone),
        ]
