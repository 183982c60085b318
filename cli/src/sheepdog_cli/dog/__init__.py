"""The admin tool ``dog``. Its commands are in packages by subject."""

from sheepdog_cli.dog.main import main

__all__ = ["main"]
