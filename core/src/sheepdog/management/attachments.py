"""Grants and revokes the access of hosts to volumes, with fencing (docs/attachments.md)."""

from __future__ import annotations

from sheepdog.errors import VdiLocked
from sheepdog.management.base import Operations
from sheepdog.management.errors import AttachmentConflict, Changed, FencingIncomplete
from sheepdog.management.records import Fields, Usage, VolumeRef
from sheepdog.model.attachments import Attachments, canonical_host
from sheepdog.model.settings import ATTACHED
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands


class AttachmentOperations(Operations):
    """The operations on attachments."""

    async def attach(self, volume: VolumeRef, host: str | None = None, *, shared: bool = False) -> Attachments:
        """Lets a host write to a volume, and returns the volume's attachments.

        On return, no write of a host without an attachment can be applied any more.

        :param host: an IP address, or the NQN of an NVMe host; by default the caller's own host, as the sheep sees it.
        :param shared: further hosts can be attached as shared too. The only host of a volume can change its mode.
        :raises AttachmentConflict: another host is attached, and one of the two attachments would be exclusive.
        :raises MemberTooOld: upgrade that member first.
        :raises FencingIncomplete: repeat the call before the host writes.
        """
        command = commands.Attach(shared=shared, host="" if host is None else canonical_host(host))
        return Attachments.unpack((await self._fenced(command, volume))["attached"])

    async def detach(self, volume: VolumeRef, host: str | None) -> Attachments:
        """Revokes the access of a host, and returns the remaining attachments. The host need not be attached.

        On return, no write of that host can be applied any more, even if it is frozen or cut off and comes back. The
        volume stays restricted when its last host is detached.

        :param host: ``None`` for all hosts.
        :raises Unrestricted: the volume has never been attached, or was made unrestricted again.
        :raises FencingIncomplete: repeat the call before another host writes.
        """
        command = commands.Detach(all=True) if host is None else commands.Detach(host=canonical_host(host))
        return Attachments.unpack((await self._fenced(command, volume))["attached"])

    async def unrestrict(self, volume: VolumeRef) -> None:
        """Lets every host write to a volume again, including those that were detached.

        :raises AttachmentConflict: a host is still attached.
        :raises FencingIncomplete: some members may still refuse writes; repeat the call.
        """
        await self._fenced(commands.Unrestrict(), volume)

    async def _fenced(self, command: commands.OfVolume, volume: VolumeRef) -> Fields:
        try:
            return await self._volume_order(volume, command)
        except VdiLocked as error:
            raise AttachmentConflict(str(error)) from None
        except Changed as error:  # the volume is the same, so this is the other meaning of that result
            raise FencingIncomplete(str(error)) from None

    async def list_attachments(self) -> dict[str, Attachments]:
        """Returns the attachments of all restricted volumes, by name."""
        self._check_unrestricted()
        found = await self._settings(ATTACHED)
        return {decode_name(name): Attachments.unpack(text) for name, (_, text) in found.items()}

    async def usage(self, *, vid: int = 0) -> Usage:
        """Returns the hosts on which volumes are in use. It waits at most 5 s for a silent member.

        A client of the classic protocol is known only by its lock, in a cluster that was formatted with locks.

        :param vid: only of the volume with this vid.
        """
        hosts: dict[int, list[str]] = {}
        silent: set[str] = set()
        while True:
            answer = await self._order(commands.Hosts(after=max(hosts, default=0), vid=vid))
            hosts.update(answer["hosts"])
            silent.update(answer["silent"])
            if not answer["more"]:
                return Usage({key: its for key, its in hosts.items() if vid in (0, key)}, sorted(silent))
