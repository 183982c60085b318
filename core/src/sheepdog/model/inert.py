"""Makes text from users safe to show, so that none of its control characters reaches a terminal or a log."""

from __future__ import annotations

import re

# C0 and C1 controls, line and paragraph separators, bidirectional overrides, and C1 bytes in names that are not UTF-8.
_ACTIVE = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\udc80-\udc9f]")


def inert(text: str, keep: str = "") -> str:
    """The text with its control characters spelled as JSON spells them, except for those in ``keep``."""
    return _ACTIVE.sub(lambda found: found[0] if found[0] in keep else f"\\u{ord(found[0]):04x}", text)
