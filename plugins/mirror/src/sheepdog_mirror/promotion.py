"""The copies that a cluster keeps of another one's volumes: lists them, and promotes them to ordinary volumes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sheepdog.client import orders
from sheepdog.client.api import INCOMPLETE, MIRRORED, Change, decode_name, encode_name
from sheepdog.client.claims import Claim
from sheepdog.client.states import VolumeState, VolumeStates
from sheepdog.errors import RequestError, VdiNotFound
from sheepdog_mirror.notes import newest, time_of, unpack_note


class Copy(NamedTuple):
    """A copy as operators see it.

    :param since: the last time at which the source volume is known to have equalled the newest complete state, in
        seconds since 1970; 0 if no state has arrived.
    :param tag: of the snapshot that is this state.
    :param arriving: a newer state is being sent, or its run was interrupted.
    """

    name: str
    size_bytes: int
    since: float
    tag: str
    arriving: bool


def copies(cluster: VolumeStates) -> list[Copy]:
    """The mirrors in a cluster, sorted by name."""
    return _copies(cluster)[0]


def _copies(cluster: VolumeStates) -> tuple[list[Copy], list[str]]:
    """Also returns the names of which a volume or snapshot cannot be read at present."""
    notes = {
        decode_name(name): note
        for name, (_, text) in orders.settings(cluster.call, INCOMPLETE).items()
        if (note := unpack_note(text)) is not None
    }
    states: dict[str, list[VolumeState]] = {name: [] for name in notes}
    listed, unread = cluster.listed()
    for state in listed:
        if state.name in notes:
            states[state.name].append(state)
    found = []
    for name, its in sorted(states.items()):
        note, sizes = notes[name], {state.tag: state.size_bytes for state in its}
        tag = newest(tag for tag in sizes if time_of(tag))
        since = note.until if tag and note.until and note.arriving != tag else time_of(tag)
        found.append(Copy(name, sizes.get(tag, 0), since, tag, note.arriving not in ("", *sizes)))
    return found, unread


def promote(cluster: VolumeStates, name: str) -> Copy:
    """Turns the copy into an ordinary volume with the content of its newest complete state, which is returned.

    :raises VdiNotFound: there is no such copy, or it has no complete state.
    """
    (result,) = promote_all(cluster, [name]).values()
    if isinstance(result, RequestError):
        raise result
    return result


def promote_all(cluster: VolumeStates, names: Sequence[str]) -> dict[str, Copy | RequestError]:
    """Like ``promote`` for each copy. One that fails has its error in the result, and does not stop the others.

    All copies are closed to runs in one step, so those that a run has sent together show the same moment.
    """
    results: dict[str, Copy | RequestError] = {}
    found, unread = _copies(cluster)
    before = {copy.name: copy for copy in found}
    for name in names:
        if name not in before:
            results[name] = VdiNotFound(f"{name} is not a mirror of a volume in another cluster")
        elif name in unread:
            results[name] = _out_of_reach(name)
        elif not before[name].tag:
            results[name] = VdiNotFound(f"no complete state of {name} has arrived yet")
    notes = _close(cluster, [name for name in names if name not in results])
    found, unread = _copies(cluster)
    closed = {copy.name: copy for copy in found}
    for name in names:
        if name in results:
            continue
        try:
            if name in unread:
                raise _out_of_reach(name)
            claim = Claim.read(cluster.call, encode_name(name))
            note = unpack_note(claim.note)
            if name not in closed or note is None or claim.note != notes.get(name):
                raise orders.Superseded([claim.name])
            claim.step(note.pack(), then="rollback", tag=encode_name(closed[name].tag))
            claim.release([Change(MIRRORED, claim.name, None)])
            results[name] = closed[name]
        except RequestError as error:
            results[name] = error
    return {name: results[name] for name in names}


def _out_of_reach(name: str) -> RequestError:
    return RequestError(
        f"the newest state of {name} may be one that cannot be read at present. Bring back the absent hosts and disks, "
        "or clone one of the readable snapshots that 'dog vdi list' shows"
    )


def _close(cluster: VolumeStates, names: Sequence[str]) -> dict[str, str]:
    """Closes these copies to runs, and returns their new notes. Volumes that are no longer copies are left out."""
    closed: dict[str, str] = {}
    waiting = [encode_name(name) for name in dict.fromkeys(names)]
    while waiting:
        known = orders.settings(cluster.call, INCOMPLETE)
        wanted = {}
        for name in waiting:
            _, text = known.get(name, (0, ""))
            note = unpack_note(text)
            if note is None:
                closed.pop(decode_name(name), None)
                continue
            closed[decode_name(name)] = new = note._replace(promoting=True).pack()
            wanted[orders.Expected(name, note=text)] = [Change(INCOMPLETE, name, new)]
        waiting = orders.change_each(cluster.call, wanted)
    return closed
