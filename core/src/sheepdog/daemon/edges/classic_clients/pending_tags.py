"""Remembers the tag that a classic client has set for the snapshot it is about to request.

The classic protocol takes a snapshot in two requests: the client writes the tag into the working volume's inode, then
asks for a child. If another snapshot comes between the two, the tag is gone from the inode, and the second request
names a former working volume, just as a rollback does. The sheep therefore keeps the tag until the second request. The
tag goes to the connection that set it, since another client's snapshot would show a different moment. QEMU sends the
second request over a separate connection, and gets the newest tag.
"""

from __future__ import annotations

from collections import OrderedDict

from sheepdog.contracts.services import Clock

SENT_S = 300.0  # the second request follows at once, unless the client has gone
VOLUMES_MAX = 4096


class SentTags:
    """Tags by the volume that was to become a snapshot."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._sent: OrderedDict[int, list[tuple[float, bytes, int]]] = OrderedDict()

    def put(self, vid: int, tag: bytes, connection: int = 0) -> None:
        """Records the tag that the client on that connection has set for the volume's next snapshot."""
        self._sent.setdefault(vid, []).append((self._clock.monotonic(), tag, connection))
        self._sent.move_to_end(vid)
        while len(self._sent) > VOLUMES_MAX:
            self._sent.popitem(last=False)

    def take(self, vid: int, connection: int = 0) -> bytes | None:
        """The newest tag that no snapshot has yet, of that connection if it has set any; ``None`` without one."""
        limit = self._clock.monotonic() - SENT_S
        sent = [entry for entry in self._sent.pop(vid, ()) if entry[0] > limit]
        if not sent:
            return None
        own = [place for place, entry in enumerate(sent) if entry[2] == connection]
        tag = sent.pop(own[-1] if own else -1)[1]
        if sent:
            self._sent[vid] = sent
        return tag
