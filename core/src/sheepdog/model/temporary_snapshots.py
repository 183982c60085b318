"""Recognises the snapshots that backups, mirrors and exports take for their own use."""

from __future__ import annotations

import re

_TEMPORARY = re.compile(r"(backup|mirror)\.[0-9a-f]{16}\.(.*\.)?[0-9]{8}T[0-9]{6}-\w{6}|dog-vdi-export-[0-9a-f]{16}")


def is_temporary(tag: str) -> bool:
    """Whether a backup, a mirror or an export has made the snapshot with that tag for its own use."""
    return _TEMPORARY.fullmatch(tag) is not None
