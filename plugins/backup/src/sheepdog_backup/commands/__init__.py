"""The commands of ``dog backup``. The engine does not depend on them."""

from typer import Typer

from sheepdog_backup.commands import check, forget, listing, passphrase, restore, run

SHEEPDOG_API = (1, 6)

app = Typer(name="backup")
for module in (run, listing, restore, check, forget, passphrase):
    app.add_typer(module.app)
