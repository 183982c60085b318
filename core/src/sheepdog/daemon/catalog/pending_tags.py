"""Tags that clients have set before they ask for a snapshot.

The protocol makes a snapshot with two requests: the client writes the tag into the inode of the working volume, then
asks for a child of it (wire protocol, section 11). If another snapshot comes between the two, the first one's tag is
gone from the inode, and the request names a volume that is not the working one any more, as a request that goes back to
an older snapshot does. What was written through this sheep is therefore remembered until the second request tells what
it was for. It goes to the connection that set it: under the tag of another client a snapshot would show another moment.
QEMU asks over a connection of its own, and gets the newest.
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
        """The client on the connection of that number has set that tag for the next snapshot of the volume."""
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
