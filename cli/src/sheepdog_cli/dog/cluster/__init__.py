"""``dog cluster``: the cluster as a whole."""

# Each command, in the order of the help, and the module that declares it.
MODULES = {
    "info": "info",
    "format": "formatting",
    "shutdown": "admin",
    "snapshot": "snapshot",
    "recover": "admin",
    "reweight": "admin",
    "check": "check",
    "alter-copy": "alter_copy",
    "health": "health",
    "report": "report",
    "df": "capacity",
    "balance": "capacity",
    "schedule": "schedule",
    "jobs": "jobs",
    "driver": "driver",
    "certificate": "certificate",
    "revoke": "revoke",
    "rotate": "rotate",
    "local-access": "local_access",
    "versions": "versions",
    "finish-upgrade": "versions",
    "thin": "thin",
    "add-voter": "voters",
    "replace-voter": "voters",
}
