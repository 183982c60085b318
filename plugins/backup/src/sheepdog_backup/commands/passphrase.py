"""``dog backup passphrase``: changes the passphrase of a repository."""

from __future__ import annotations

from functools import cache

from typer import Typer

from sheepdog_backup import change_passphrase
from sheepdog_backup.commands.place import Endpoint, Location, Repository, failing, place_of
from sheepdog_cli.api import NewPassphraseFile, PassphraseFile, classic, new_passphrase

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
    with failing():
        change_passphrase(
            place,
            cache(repository.passphrase),
            lambda: new_passphrase(new_file, location, "The new passphrase"),
        )
