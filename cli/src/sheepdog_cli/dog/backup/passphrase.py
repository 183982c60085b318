"""``dog backup passphrase``: puts a new passphrase in the place of the one that opens the backups."""

from __future__ import annotations

from functools import cache

from typer import Typer

from sheepdog_cli.dog.backup.place import Endpoint, Location, Repository, failing, place_of
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.passphrases import NEW_OPTION, NewPassphraseFile, PassphraseFile, passphrase

app = Typer()


@app.command("passphrase", context_settings=classic("hT"))
def change(
    location: Location,
    passphrase_file: PassphraseFile = None,
    new_file: NewPassphraseFile = None,
    endpoint: Endpoint = None,
) -> None:
    """Change the passphrase of an encrypted repository."""
    repository = Repository(location, endpoint, passphrase_file)
    place = place_of(repository)
    from sheepdog_backup import change_passphrase

    with failing():
        change_passphrase(
            place,
            cache(repository.passphrase),
            lambda: passphrase(new_file, location, "The new passphrase", option=NEW_OPTION, new=True),
        )
