"""The steps that all hosts share: writing the files, starting the sheep, and resuming after an interruption."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from sheepdog.client.connection import format_address
from sheepdog.daemon.data.storage.identity_files import forget_host_files
from sheepdog.errors import ConfigError
from sheepdog.model.store_health import VOLATILE, filesystem_warning
from sheepdog.toolkit import textfiles
from sheepdog.toolkit.linux import filesystem_of
from sheepdog.toolkit.net.socket_paths import UNIX_PATH_BYTES_MAX
from sheepdog_cli.devices import SYSTEMD_RUNS
from sheepdog_cli.dog.session import Session
from sheepdog_cli.places import CONFIG_VARIABLE, config_path, nbd_socket
from sheepdog_cli.reach import opener
from sheepdog_cli.sheep.setup import account, diagnosis, directories, files, repeated, sheep
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.questions import Questions
from sheepdog_cli.sheep.setup.service import Systemd, program, start_in_background
from sheepdog_cli.typed_paths import absolute

START_S = 60.0


def questions(given: Given) -> Questions:
    return Questions(False) if "yes" in given.flags else Questions.on_terminal()


@dataclass(frozen=True, slots=True)
class Host:
    """One host that is set up.

    :param verb: the command that does it.
    :param config: path of its configuration.
    :param service: None: the sheep is started in the background.
    """

    verb: str
    config: str
    service: Systemd | None

    @classmethod
    def of(cls, verb: str, given: Given) -> Host:
        config = absolute(given.values.get("config") or config_path())
        if "config" in given.values:
            os.environ[CONFIG_VARIABLE] = config  # this process finds the sheep's socket and certificate by it
        systemd = os.path.isdir(SYSTEMD_RUNS) and "no-service" not in given.flags
        return cls(verb, config, Systemd.of(config) if systemd else None)

    @property
    def secret(self) -> str:
        return os.path.join(os.path.dirname(self.config), files.SECRET_NAME)

    @property
    def system_service(self) -> bool:
        """The sheep becomes a service of the host, and not one of a user."""
        return self.service is not None and not self.service.user

    def with_sockets(self, settings: Settings, given: Given) -> Settings:
        """The settings for local access by socket.

        :raises ConfigError: the group does not exist, or the path of the socket cannot be used.
        """
        if settings.nbd is None:
            return replace(settings, sockets_only=True)
        path = nbd_socket(self.config)
        if len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX or "," in path:
            raise ConfigError(
                f"QEMU cannot use a socket at {path}; choose a --config path that is short and has no comma"
            )
        group = account.nbd_group(given.values.get("nbd-group"), make=False)
        return replace(settings, sockets_only=True, nbd=f"unix:{path}{f',group={group}' if group else ''}")

    def claim(self, settings: Settings, given: Given) -> Settings:
        """Makes the last checks and the first changes: the disks and the group of the NBD socket are ready.

        :raises ConfigError: a directory or a device cannot be used, or the operator does not allow to format it.
        """
        if "," in os.path.dirname(self.config):
            raise ConfigError(f"{self.config} contains a comma, which separates options; choose another --config")
        directories.claim(settings, self.config, given.devices, questions(given), erase="erase" in given.flags)
        forget_host_files(self.config)
        if not (settings.nbd_socket and self.system_service):
            return settings
        account.nbd_group(given.values.get("nbd-group"), make=True)
        return self.with_sockets(settings, given)

    def interrupted(self, given: Given) -> Settings | None:
        """What an earlier run had decided; None if there was none.

        :raises ConfigError: this host is set up already, or the options say something else now.
        """
        found = files.read(self.config)
        if found is None:
            return None
        settings, unfinished = found
        if unfinished not in ("", self.verb):
            raise ConfigError(
                f"'sheep {unfinished}' was interrupted here; run that again, or stop the sheep and remove {self.config}"
            )
        if not unfinished:
            raise ConfigError(
                f"this host already has a sheep, configured in {self.config}; 'dog cluster health' shows the state "
                f"of its cluster. To set up a new one, stop it and remove that file and {settings.directory}"
            )

        for option, chosen in repeated.differences(given, settings):
            raise ConfigError(
                f"an earlier run was interrupted, and chose {chosen}. Run the command without --{option}, or to choose "
                f"again, stop the sheep and remove {self.config}"
            )
        sys.stdout.write(f"Resuming with {self.config}.\n")
        return settings

    def start(self, settings: Settings, members: Sequence[str] = ()) -> None:
        """The sheep is a member of its cluster.

        :param members: the addresses of other sheep, for the error.
        :raises ConfigError: it is none after a while.
        """
        address, since = format_address(settings.address, settings.port), diagnosis.log_size(settings)
        if sheep.health(address) is None:
            try:
                os.makedirs(settings.directory, mode=0o750, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"cannot create {settings.directory}: {error.strerror}") from None
            sys.stdout.write("Starting the sheep.\n")
            sys.stdout.flush()
            if self.service is not None:
                user = account.prepare(settings, self.config, program()) if self.system_service else None
                self.service.start(self.config, user)
            else:
                start_in_background(self.config)
        if sheep.wait_for(lambda: sheep.driver(address), START_S) is None:
            why = diagnosis.why_no_member(settings, members, since)
            if sheep.health(address) is None:
                said = "" if self.service is None else self.service.last_words()
                why = f"It does not run{f': {said}' if said else ''}. {why}"
            raise ConfigError(
                f"the sheep at {address} has not joined a cluster after {START_S:.0f} s. {why} Run the same command "
                "again to resume"
            )

    def write(self, settings: Settings, *, finished: bool) -> None:
        """The configuration is on disk.

        :param finished: nothing is left to do for the command.
        """
        textfiles.write_text(self.config, settings.text("" if finished else self.verb))

    def say(self, settings: Settings) -> None:
        """What the operator has now."""
        out = sys.stdout.write
        out(f"\nThe sheep of this host runs at {format_address(settings.address, settings.port)}.\n")
        out(f"  data           {', '.join((settings.directory, *settings.disks))}\n")
        out(f"  configuration  {self.config}\n")
        if self.service is not None:
            out(f"  service        {self.service.words} status {self.service.name}\n")
        else:
            out(f"  after a boot   sheep --config {self.config}\n")
        if settings.encrypts:
            out("  encryption     TLS between hosts\n")
        if settings.nbd_socket:
            out(f"  volumes        nbd+unix:///NAME?socket={settings.nbd_socket}\n")
            if settings.nbd_group:
                out(f"  QEMU's user    usermod -aG {settings.nbd_group} USER\n")
        elif settings.nbd:
            out(f"  volumes        nbd://{settings.nbd}/NAME\n")
        if settings.nvme:
            out(f"  NVMe/TCP       {settings.nvme}, for hosts that 'dog vdi attach VOLUME NQN' names\n")
        for path in () if settings.gateway else (settings.directory, *settings.disks):
            filesystem, has_objects = filesystem_of(path), path in settings.disks or not settings.disks
            if (has_objects or filesystem in VOLATILE) and (warning := filesystem_warning(path, filesystem)):
                out(f"\nWarning: {'; '.join(warning)}.\n")


def without_sockets(settings: Settings, given: Given) -> Settings:
    """The settings for local access over loopback.

    :raises ConfigError: an option is given that has no effect then.
    """
    if "nbd-group" in given.values:
        raise ConfigError("--nbd-group is for a cluster with --local-access socket")
    return settings


def session(settings: Settings) -> Session:
    """A session with the sheep of this host, which is a member, and has listed the members.

    :raises Quit: the sheep does not answer; said on stderr.
    :raises ConfigError: the cluster has not admitted the sheep after a while.
    """
    made = Session(settings.address, settings.port, opener())
    try:
        if sheep.wait_for(lambda: sheep.members(made), START_S) is None:
            raise ConfigError(
                f"the cluster has not admitted the sheep at {made.address} after {START_S:.0f} s. "
                f"{diagnosis.why_no_member(settings)} Run the same command again to resume"
            )
    except BaseException:
        made.close()
        raise
    return made


def status(settings: Settings) -> dict[str, Any]:  # Any: whatever a sheep tells
    """:raises ConfigError: its sheep is no member of a cluster at the moment."""
    address = format_address(settings.address, settings.port)
    found = sheep.driver(address)
    if found is None:
        raise ConfigError(f"the sheep at {address} is not a cluster member at the moment; is it running?")
    return found
