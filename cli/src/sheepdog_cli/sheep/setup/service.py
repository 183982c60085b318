"""Starts the sheep of this host: as a service of systemd where there is one, else in the background."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from sheepdog.errors import ConfigError
from sheepdog.toolkit import textfiles


def program() -> str:
    """The path of ``sheep``, as it was started now or beside the interpreter that runs it."""
    started = os.path.abspath(sys.argv[0])
    if os.path.basename(started) == "sheep" and os.access(started, os.X_OK):
        return started
    beside = os.path.join(os.path.dirname(sys.executable), "sheep")
    found = beside if os.access(beside, os.X_OK) else shutil.which("sheep")
    if found is None:
        raise ConfigError("there is no program 'sheep' in PATH; install sheepdog-cli with pip")
    return found


@dataclass(frozen=True, slots=True)
class Systemd:
    """The service manager of the host, or that of a user.

    :param name: of the unit, without ``.service``.
    :param user: it is the user's own.
    :param directory: where units are; None: where systemd looks.
    """

    name: str
    user: bool
    directory: str | None = None

    @classmethod
    def of(cls, config: str) -> Systemd:
        """For the sheep of this configuration; only those of others than ``sheep.toml`` have its name in theirs."""
        name = os.path.splitext(os.path.basename(config))[0]
        return cls("sheepdog" if name == "sheep" else f"sheepdog-{name}", os.geteuid() != 0)

    @property
    def words(self) -> str:
        """What an operator types before ``status`` or ``stop``."""
        return "systemctl --user" if self.user else "systemctl"

    @property
    def unit_path(self) -> str:
        """The file that ``start`` writes."""
        home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
        place = self.directory or (f"{home}/systemd/user" if self.user else "/etc/systemd/system")
        return f"{place}/{self.name}.service"

    def runs(self, config: str) -> bool:
        """Whether the unit exists, wherever it is installed, and starts the sheep of this configuration."""
        return config in _output([*self.words.split(), "cat", self.name])

    def control(self, *words: str) -> None:
        """Such as ``stop``.

        :raises ConfigError: systemd refuses.
        """
        if _run([*self.words.split(), *words, self.name]):
            raise ConfigError(f"systemd did not {words[0]} the sheep: {self.last_words()}")

    def last_words(self) -> str:
        """What the sheep has last written to stderr, as it does before its log is open."""
        unit = ["--user-unit", self.name] if self.user else [f"_SYSTEMD_UNIT={self.name}.service"]
        said = _output(["journalctl", "--quiet", "--lines=2", "--output=cat", *unit])
        return " ".join(dict.fromkeys(said.splitlines())) or f"see '{self.words} status {self.name}'"

    def remove(self, config: str) -> None:
        """The service that ``start`` made for the configuration is stopped and gone. Harmless if there is none.

        :raises ConfigError: systemd refuses, or the unit cannot be removed.
        """
        if not os.path.exists(self.unit_path) or config not in textfiles.read_text(self.unit_path):
            return
        if _run([*self.words.split(), "disable", "--now", self.name]):
            raise ConfigError(f"systemd did not stop the sheep; see '{self.words} status {self.name}' for the reason")
        try:
            os.unlink(self.unit_path)
        except OSError as error:
            raise ConfigError(f"cannot remove {self.unit_path}: {error.strerror}") from None
        _run([*self.words.split(), "daemon-reload"])

    def updated_unit(self, config: str) -> str | None:
        """The unit as this release needs it; ``None`` if it is so already, or ``start`` has made none for that file.

        :raises ConfigError: it cannot be read.
        """
        from sheepdog_cli.service import updated

        if not os.path.exists(self.unit_path) or config not in (text := textfiles.read_text(self.unit_path)):
            return None
        wanted = updated(text, config, user=self.user)
        return None if wanted == text else wanted

    def update(self, config: str) -> bool:
        """Writes ``updated_unit``, and returns whether there was one. The sheep keeps running.

        :raises ConfigError: systemd refuses, or the unit cannot be written.
        """
        if (text := self.updated_unit(config)) is None:
            return False
        textfiles.write_text(self.unit_path, text)
        if _run([*self.words.split(), "daemon-reload"]):
            raise ConfigError(f"systemd did not read {self.unit_path} again; run '{self.words} daemon-reload'")
        return True

    def start(self, config: str, account: str | None = None) -> None:
        """The sheep starts now, and will after each boot.

        :param account: the user that a service of the host runs as; ``None`` for root.
        :raises ConfigError: systemd refuses, or the unit cannot be written.
        """
        from sheepdog_cli.service import unit_text

        textfiles.write_text(self.unit_path, unit_text(program(), config, user=self.user, account=account))
        if self.user and _run(["loginctl", "enable-linger"]):
            sys.stderr.write(
                "The sheep stops when you log out. To prevent that, run as root: loginctl enable-linger USER\n"
            )
        for words in (["daemon-reload"], ["enable", self.name], ["restart", "--no-block", self.name]):
            if _run([*self.words.split(), *words]):
                raise ConfigError(
                    f"systemd did not start the sheep; see '{self.words} status {self.name}' for the reason"
                )


def _run(command: Sequence[str]) -> int:
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode
    except OSError as error:
        sys.stderr.write(f"{command[0]}: {error.strerror}\n")
        return 1


def _output(command: Sequence[str]) -> str:
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
        ).stdout
    except OSError:
        return ""


def start_in_background(config: str) -> None:
    """The sheep runs.

    :raises ConfigError: it does not start; it said why.
    """
    if _run([program(), "--config", config]):
        raise ConfigError("the sheep did not start")
