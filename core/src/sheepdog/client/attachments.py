"""Attaches volumes to hosts, and revokes their access with fencing (docs/attachments.md).

Every function takes a ``call``, such as ``Connection.request`` or ``Gateways.call``, and can be repeated safely after
an error or a timeout. A host is an IP address. Besides the errors that it names, each function raises
``TransportError`` if the sheep does not answer, and ``ClusterError`` if the cluster has no quorum. The change may or
may not be recorded then, so repeat the call.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sheepdog.client.admin import Call
from sheepdog.client.orders import SETTINGS_BYTES_MAX, OrderRefused, SheepTooOld, order, settings, vid_and_users
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.management.errors import AttachmentConflict as AttachmentConflict
from sheepdog.management.errors import FencingIncomplete as FencingIncomplete
from sheepdog.management.errors import MemberTooOld as MemberTooOld
from sheepdog.management.errors import Unrestricted as Unrestricted
from sheepdog.model.attachments import Attachments as Attachments
from sheepdog.model.attachments import canonical_host
from sheepdog.model.settings import ATTACHED
from sheepdog.wire.results import error_for

_REFUSALS: dict[int, type[RequestError]] = {
    error.result: error for error in (AttachmentConflict, Unrestricted, MemberTooOld, FencingIncomplete)
}


@dataclass(frozen=True, slots=True)
class Usage:
    """Where working volumes are in use."""

    hosts: Mapping[int, tuple[str, ...]]
    """By vid, the hosts on which a client has the volume open or locked. Unused volumes are left out."""
    silent: tuple[str, ...]
    """The members that did not report their clients, so that ``hosts`` may be incomplete."""


def attach(call: Call, name: bytes, host: str | None = None, *, shared: bool = False) -> Attachments:
    """Lets a host write to a volume, and returns the volume's attachments.

    On return, no write of a host without an attachment can be applied any more.

    :param host: by default the caller's own host, as the sheep sees it.
    :param shared: further hosts can be attached as shared too. The only host of a volume can change its mode.
    :raises AttachmentConflict: another host is attached, and one of the two attachments would be exclusive.
    :raises VdiNotFound: no working volume has the name.
    :raises InvalidParameters: ``host`` is not an IP address, or the volume has too many hosts.
    :raises MemberTooOld: upgrade that member first.
    :raises SheepTooOld: the contacted sheep does not know attachments.
    :raises FencingIncomplete: repeat the call before the host writes.
    """
    where = {} if host is None else {"host": canonical_host(host)}
    return Attachments.unpack(_order(call, "attach", name=name, shared=shared, **where)["attached"])


def detach(call: Call, name: bytes, host: str) -> Attachments:
    """Revokes the access of a host, and returns the remaining attachments. The host need not be attached.

    On return, no write of that host can be applied any more, even if it is frozen or cut off and comes back. The volume
    stays restricted when its last host is detached.

    :raises Unrestricted: the volume has never been attached, or was made unrestricted again.
    :raises VdiNotFound: no working volume has the name.
    :raises InvalidParameters: ``host`` is not an IP address.
    :raises SheepTooOld: the contacted sheep does not know attachments.
    :raises FencingIncomplete: repeat the call before another host writes.
    """
    return Attachments.unpack(_order(call, "detach", name=name, host=canonical_host(host))["attached"])


def detach_all(call: Call, name: bytes) -> None:
    """As ``detach``, for all hosts of the volume."""
    _order(call, "detach", name=name, all=True)


def unrestrict(call: Call, name: bytes) -> None:
    """Lets every host write to the volume again, including those that were detached.

    :raises AttachmentConflict: a host is still attached.
    :raises VdiNotFound: no working volume has the name.
    :raises SheepTooOld: the contacted sheep does not know attachments.
    :raises FencingIncomplete: some members may still refuse writes; repeat the call.
    """
    _order(call, "unrestrict", name=name)


def list_attachments(call: Call) -> dict[bytes, Attachments]:
    """Returns the attachments of all restricted volumes, by name."""
    try:
        return {name: Attachments.unpack(text) for name, (_, text) in settings(call, ATTACHED).items()}
    except OrderRefused as refusal:
        raise _typed(refusal) from None


def attachments_of(call: Call, name: bytes) -> Attachments | None:
    """Returns the attachments of a volume, or ``None`` if it is unrestricted.

    :raises VdiNotFound: no working volume has the name.
    """
    found = list_attachments(call).get(name)
    if found is None:
        try:
            vid_and_users(call, name)
        except OrderRefused as refusal:
            raise _typed(refusal) from None
    return found


def usage(call: Call) -> Usage:
    """Returns the hosts on which volumes are in use. It waits at most 5 s for a silent member.

    A client of the classic protocol is known only by its lock, in a cluster that was formatted with locks.

    :raises SheepTooOld: the contacted sheep cannot tell.
    """
    hosts: dict[int, tuple[str, ...]] = {}
    silent: set[str] = set()
    while True:
        answer = _order(call, "hosts", room=SETTINGS_BYTES_MAX, after=max(hosts, default=0))
        hosts.update((vid, tuple(its)) for vid, its in answer["hosts"])
        silent.update(answer["silent"])
        if not answer["more"]:
            return Usage(hosts, tuple(sorted(silent)))


def _order(call: Call, do: str, **fields: Any) -> dict[str, Any]:  # Any: what CBOR carries
    try:
        answer = order(call, do, **fields)
    except OrderRefused as refusal:
        raise _typed(refusal) from None
    if answer is None:
        raise SheepTooOld
    return answer


def _typed(refusal: OrderRefused) -> SheepdogError:
    kind = _REFUSALS.get(refusal.result)
    return error_for(refusal.result, str(refusal)) if kind is None else kind(str(refusal))
