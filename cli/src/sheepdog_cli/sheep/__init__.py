"""The program ``sheep``: its options, its start as a daemon, and the setup of a host."""

from sheepdog_cli.sheep.main import main

__all__ = ["main"]
