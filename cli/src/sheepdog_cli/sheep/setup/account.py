"""The user that a new system service runs as, and the group of its NBD socket.

The user owns the configuration's directory, where the sheep renews certificates, and the data directories. Where that
cannot be arranged safely, the service runs as root, as in earlier releases, and the operator is told why.
"""

from __future__ import annotations

import grp
import os
import pwd
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from sheepdog.errors import ConfigError
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME
from sheepdog_cli.sheep.setup.files import SECRET_NAME, Settings

USER = "sheepdog"
NBD_GROUP = "sheepdog-nbd"
PRIVILEGED_PORTS = 1024


def nbd_group(named: str | None, *, make: bool) -> str:
    """The group of the NBD socket: the named one, else ours if it exists, else none.

    :param make: ours is made if it does not exist.
    :raises ConfigError: the named group does not exist.
    """
    if named is not None and not _has_group(named):
        raise ConfigError(f"there is no group {named}; create it with: groupadd --system {named}")
    if named is None and make and not _has_group(NBD_GROUP):
        _succeeds(["groupadd", "--system", NBD_GROUP])
    return named or (NBD_GROUP if _has_group(NBD_GROUP) else "")


def prepare(settings: Settings, config: str, program: str, user: str = USER) -> str | None:
    """The user exists and owns what the sheep writes. Returns its name, or ``None`` if the sheep must run as root."""
    obstacle = _obstacle(settings, config) or _hand_over(settings, config, program, user)
    if obstacle:
        sys.stdout.write(f"The service runs as root, because {obstacle}.\n")
    return None if obstacle else user


def _obstacle(settings: Settings, config: str) -> str:
    if settings.cluster.partition(":")[0] in ("corosync", "local"):
        return "its cluster driver shares memory with processes of root"
    if settings.port < PRIVILEGED_PORTS:
        return f"its port is below {PRIVILEGED_PORTS}"
    if os.path.basename(os.path.dirname(config)) != "sheepdog":
        return "its configuration is not in a dedicated directory named sheepdog"
    return ""


def _hand_over(settings: Settings, config: str, program: str, user: str) -> str:
    """Returns what is in the way; then nothing has changed its owner."""
    if _account(user) is None:
        home = ["--home-dir", settings.directory, "--no-create-home", "--shell", "/usr/sbin/nologin"]
        _succeeds(["useradd", "--system", "--user-group", *home, user])
    account = _account(user)
    if account is None:
        return f"useradd cannot create the user {user}"
    ids = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
    if not _succeeds([program, "--version"], **ids):
        return f"the user {user} cannot run {program}"
    etc, data = os.path.dirname(config), (settings.directory, *settings.disks)
    for path in (etc, *data):
        if not _succeeds(["test", "-x", os.path.dirname(path)], **ids):
            return f"the user {user} cannot reach {path}"
    for path in data:
        if os.path.isdir(path) and os.stat(path).st_uid != account.pw_uid and set(os.listdir(path)) - {"lost+found"}:
            return f"{path} contains files of another user"
    try:
        for path in data:
            os.makedirs(path, mode=0o750, exist_ok=True)
        for path in (etc, *data, *(os.path.join(etc, name) for name in (SECRET_NAME, AUTHORITY_NAME, NODE_NAME))):
            if os.path.exists(path):
                os.chown(path, account.pw_uid, account.pw_gid, follow_symlinks=path in (etc, *data))
    except OSError as error:
        raise ConfigError(f"cannot change the owner of {error.filename} to {user}: {error.strerror}") from None
    return ""


def _account(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        return None


def _has_group(name: str) -> bool:
    try:
        grp.getgrnam(name)
    except KeyError:
        return False
    return True


def _succeeds(command: Sequence[str], **ids: Any) -> bool:  # Any: options of subprocess.run
    quiet = subprocess.DEVNULL
    try:
        return not subprocess.run(
            command, stdin=quiet, stdout=quiet, stderr=quiet, cwd="/", check=False, **ids
        ).returncode
    except OSError:
        return False
