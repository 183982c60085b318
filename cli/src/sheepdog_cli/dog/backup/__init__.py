"""``dog backup``: incremental backups in a repository."""

# Each command, in the order of the help, and the module that declares it.
MODULES = {
    "run": "run",
    "list": "listing",
    "restore": "restore",
    "check": "check",
    "forget": "forget",
    "passphrase": "passphrase",
}
