"""``dog backup passphrase``: puts a new passphrase in the place of the one that opens the backups."""

from __future__ import annotations

from functools import cache

from sheepdog_cli.dog.backup.place import failing, place_of
from sheepdog_cli.dog.passphrases import NEW_OPTION, passphrase
from sheepdog_cli.dog.session import Session


def run(session: Session) -> None:
    place = place_of(session)
    from sheepdog_backup import change_passphrase

    where = session.arguments[0]
    with failing():
        change_passphrase(
            place,
            cache(lambda: passphrase(session, f"Passphrase of the backups in {where}")),
            lambda: passphrase(session, "The new passphrase", option=NEW_OPTION, new=True),
        )
