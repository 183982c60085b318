"""The record of repairs. After damaged chunks were removed, no earlier backup may be the base of the next one."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable

from sheepdog_backup.vault import Damaged, Vault

REPAIRS = "repairs"


def note_repair(vault: Vault, lost_lists: Iterable[bytes] = ()) -> None:
    """Records a repair, which makes the next run read every volume in full.

    :param lost_lists: lists that are known to be gone, which therefore do not keep space from being freed.
    """
    vault.write_fields(f"{REPAIRS}/{secrets.token_hex(8)}", {"lists": sorted(name.hex() for name in lost_lists)})


def repairs(vault: Vault) -> str:
    """A fingerprint that changes with each repair; empty before the first."""
    files = sorted(file for file, _ in vault.place.names(REPAIRS))
    return hashlib.sha256(" ".join(files).encode()).hexdigest()[:16] if files else ""


def lost_lists(vault: Vault) -> set[bytes]:
    """The lists that repairs have recorded as lost."""
    found: set[bytes] = set()
    for file, _ in vault.place.names(REPAIRS):
        try:
            found.update(bytes.fromhex(name) for name in vault.read_fields(file)["lists"])
        except Damaged:
            continue  # the next repair names them again
    return found
