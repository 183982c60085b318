"""Validates the options of ``sheep``, and builds the configuration of the daemon from them."""

from __future__ import annotations

import os
import re
import socket
import sys
from collections.abc import Iterator, Sequence
from typing import NoReturn

from sheepdog.daemon.config import (
    JOURNAL_BYTES_MIN,
    LOG_LEVELS,
    POOLS,
    FrontEndConfig,
    IoAddress,
    JournalConfig,
    LogConfig,
    ScrubConfig,
    SheepConfig,
    Throttle,
)
from sheepdog.errors import ConfigError, InvalidParameters, PluginError
from sheepdog.model.node import VnodeMode
from sheepdog.toolkit.access_file import LOOPBACK, SOCKET
from sheepdog_cli.configuration import keyword
from sheepdog_cli.getopt import Option
from sheepdog_cli.places import NBD_SOCKET_NAME, host_address, nbd_socket
from sheepdog_cli.sheep.disk_classes import named_class
from sheepdog_cli.sheep.options import drivers_line, help_text, installed, version_text
from sheepdog_cli.sizes import RATE_MAX, SUFFIX_HINT, parse_decimal, parse_size

DEFAULT_PATH = "/tmp"
LOG_NAME = "sheep.log"
U32_MAX = (1 << 32) - 1
FRONT_ENDS = ("http", "metrics", "nbd", "nvme", "rest", "traces", "web")  # short for --frontend NAME:OPTIONS
DELAY_MAX_S = 24 * 3600
TIME_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 24 * 3600}

# The words of options that take lists; what follows "=" is a value. Plugins know those of http.
LIST_KEYS = {
    "ioaddr": ("host=", "port="),
    "journal": ("size=", "dir=", "skip"),
    "log": ("level=", "format=", "dir=", "dst="),
    "recovery": ("max=", "interval="),
    "scrub": ("interval=", "rate="),
    "wq-threads": tuple(pool + "=" for pool in POOLS),
}


class Refused(Exception):
    """An option is wrong.

    :param lines: say what and why, for stderr.
    :param hint: what would be right, for stdout.
    """

    def __init__(self, *lines: str, hint: str = "") -> None:
        super().__init__("\n".join(lines))
        self.hint = hint


class Asked(Exception):
    """The command line asks only for this text: the help or the version."""


def _refuse(*lines: str) -> NoReturn:
    raise Refused(*lines)


class Arguments:
    """Collects the options, from left to right; each method that begins with ``on_`` checks one."""

    def __init__(self) -> None:
        self.paths: list[str] = []
        self.default_paths: Sequence[str] = ()  # those of the configuration file
        self.foreground = False
        self.bind_address: str | None = None
        self.cluster: str | None = None
        self.flags: set[str] = set()
        self.io_address: IoAddress | None = None
        self.journal: JournalConfig | None = None
        self.log = LogConfig()
        self.log_directory: str | None = None
        self.log_place_weaker = False
        self.port = 7000
        self.pid_file: str | None = None
        self.front_ends: list[FrontEndConfig] = []
        self.front_ends_weaker: list[FrontEndConfig] = []
        self.file: str | None = None
        self.file_is_empty = False
        self.throttle = Throttle()
        self.recovery_delay_s = 0.0
        self.resume_after_s = 0
        self.disk_classes: dict[str, str] = {}
        self.scrub = ScrubConfig()
        self.volume_keys: str | None = None
        self.sockets_only = False
        self.vnodes: int | None = None
        self.threads: dict[str, int] = {}
        self.threads_max: int | None = None
        self.my_address: str | None = None
        self.zone: int | None = None
        self.plugins: dict[str, str] = {}

    def take(self, option: Option, text: str) -> None:
        """Applies one option with its argument.

        :raises Refused: it is wrong, or conflicts with an earlier one.
        :raises Asked: it is ``--help`` or ``--version``.
        """
        if option.name in FRONT_ENDS:
            self.on_frontend(f"{option.name}:{text}")
        elif option.name in ("store", "redundancy", "transport"):
            self._plugin(option.name, text)
        elif option.argument:
            getattr(self, "on_" + option.name.replace("-", "_"))(text)
        else:
            self._flag(option.name)

    def outweigh(self, file: str, *, empty: bool) -> None:
        """Marks all options so far as those of ``file``. Later options that would normally add to them replace them."""
        self.file, self.file_is_empty = file, empty
        self.front_ends_weaker, self.front_ends = self.front_ends, []
        self.log_place_weaker = True

    def check_directory(self) -> None:
        """A configuration file that names no directory does not put new data into ``/tmp``.

        Such a file is usually empty or cut off by accident. A gateway stores no data, and a store that is in ``/tmp``
        already keeps working.

        :raises Refused: neither the file nor the command line names a directory.
        """
        if self.file is None or self.paths or self.default_paths:
            return
        if self.file_is_empty or not ("gateway" in self.flags or holds_store(DEFAULT_PATH)):
            problem = "has no settings" if self.file_is_empty else "names no directory for the data"
            _refuse(
                f'{self.file} {problem}. Restore the file, add a line such as directory = "/var/lib/sheepdog", '
                "or remove the file and run 'sheep init' or 'sheep join'"
            )

    def config(self) -> SheepConfig:
        """The configuration that results from all options."""
        path, *others = self.paths or self.default_paths or (DEFAULT_PATH,)
        replaced = {front_end.name for front_end in self.front_ends}
        kept = [front_end for front_end in self.front_ends_weaker if front_end.name not in replaced]
        base, *disks = path.split(",")
        return SheepConfig(
            dog=(sys.executable, "-m", "sheepdog_cli.dog"),
            base=base,
            disks=tuple(disks),
            cluster=self.cluster or "local",
            store=self.plugins.get("store"),
            redundancy=self.plugins.get("redundancy"),
            transport=self.plugins.get("transport", "tcp"),
            front_ends=(*kept, *self.front_ends),
            bind_address=self.bind_address,
            port=self.port,
            my_address=self.my_address,
            io_address=self.io_address,
            zone=self.zone,
            vnodes=self.vnodes,
            vnode_mode=VnodeMode.DISK if "disk-vnodes" in self.flags else VnodeMode.NODE,
            gateway="gateway" in self.flags,
            witness="witness" in self.flags,
            hostname=os.uname().nodename.encode(errors="replace").decode(),
            nosync="nosync" in self.flags,
            directio="directio" in self.flags,
            upgrade="upgrade" in self.flags,
            wildcard_recovery="wildcard-recovery" in self.flags,
            journal=self.journal,
            recovery_throttle=self.throttle,
            recovery_delay_s=self.recovery_delay_s,
            resume_after_s=self.resume_after_s,
            file=None if self.file is None else os.path.abspath(self.file),
            disk_classes=tuple(self.disk_classes.items()),
            volume_keys=self.volume_keys,
            sockets_only=self.sockets_only,
            nbd_socket=nbd_socket(self.file) if self.file else os.path.abspath(f"{base}/{NBD_SOCKET_NAME}"),
            scrub=self.scrub,
            thread_counts=tuple(self.threads.items()),
            threads_max=self.threads_max,
            pid_file=self.pid_file,
            log=self.log,
            others=tuple(others) if "processes" in self.flags else (),
        )

    # --- flags ---

    def _flag(self, name: str) -> None:
        if name == "help":
            raise Asked(help_text())
        if name == "version":
            raise Asked(version_text(drivers=self.cluster is None, disk_vnodes="disk-vnodes" in self.flags))
        self.flags.add(name)
        if name == "witness":
            self.flags.add("gateway")
        if name == "foreground":
            self.foreground = True
        self._check_vnodes()

    def on_config(self, _: str) -> None:
        """Does nothing, because the file was read before all other options."""

    # --- numbers and addresses ---

    def on_port(self, text: str) -> None:
        self.port = self._number(text, 1, 65535, f"Invalid port number '{text}'")

    def on_zone(self, text: str) -> None:
        message = f"Invalid zone id '{text}': must be an integer between 0 and {U32_MAX}"
        self.zone = self._number(text, 0, U32_MAX, message)

    def on_vnodes(self, text: str) -> None:
        message = f"Invalid number of vnodes '{text}': must be an integer between 1 and 65535"
        self.vnodes = self._number(text, 1, 65535, message)
        self._check_vnodes()

    def on_max_dynamic_threads(self, text: str) -> None:
        message = f"Invalid number of threads '{text}': must be an integer between 1 and {U32_MAX}"
        self.threads_max = self._number(text, 1, U32_MAX, message)

    def on_bindaddr(self, text: str) -> None:
        self.bind_address = _literal(text) or _refuse(f"Bad address '{text}'")

    def on_myaddr(self, text: str) -> None:
        try:
            self.my_address = _literal(text) or host_address(text)
        except OSError:
            _refuse(f"Invalid address: '{text}'")

    def on_pidfile(self, text: str) -> None:
        self.pid_file = os.path.abspath(text)

    def _check_vnodes(self) -> None:
        if self.vnodes is None:
            return
        elsewhere = [] if self.file is None else [f"(the options in {self.file} also apply)"]
        if "gateway" in self.flags:
            _refuse("Options '-g' and '-V' can not be both specified", *elsewhere)
        if "disk-vnodes" in self.flags:
            _refuse(
                "Options '--disk-vnodes' and '-V' can not be both specified: disk sizes determine the vnodes",
                *elsewhere,
            )

    @staticmethod
    def _number(text: str, low: int, high: int, message: str) -> int:
        number = parse_decimal(text, low, high)
        if number is None:
            _refuse(message)
        return number

    # --- plugins ---

    def on_cluster(self, text: str) -> None:
        text = plugin_spec("cluster", text)
        name = text.partition(":")[0]
        if name not in installed("cluster"):
            from sheepdog.plugins import package_for

            hint = f"\nSupported features:\n{drivers_line()}\n"
            if name:
                hint += f"For another one, try: pip install {package_for('cluster', name)}\n"
            raise Refused(f"Invalid cluster driver '{text}'", hint=hint)
        self._need("cluster", name)
        self.cluster = text

    def on_frontend(self, text: str) -> None:
        name, _, options = plugin_spec("frontend", text).partition(":")
        self._need("frontend", name)
        self.front_ends.append(FrontEndConfig(name, options))

    def _plugin(self, kind: str, text: str) -> None:
        spec = plugin_spec(kind, text)
        self._need(kind, spec.partition(":")[0] if kind == "transport" else spec)  # the others take no options
        self.plugins[kind] = spec

    @staticmethod
    def _need(kind: str, name: str) -> None:
        from sheepdog.plugins import require

        try:
            require(kind, name)
        except PluginError as error:
            _refuse(str(error))

    # --- lists ---

    def on_ioaddr(self, text: str) -> None:
        host: str | None = None
        port = 7000
        for key, value in _words(text, "ioaddr"):
            if key == "host=":
                host = _literal(value) or _refuse(f"Bad addr: '{value}'")
            elif key == "port=":
                number = _leading(value)
                if number is None or number > 65535:
                    _refuse(f"Bad port '{value}'")
                port = number
        if host is None:
            _refuse("Bad addr: ''")
        self.io_address = IoAddress(host, port)

    def on_journal(self, text: str) -> None:
        size: int | None = None
        directory: str | None = None
        skip = False
        for key, value in _words(text, "journal"):
            if key == "size=":
                size = parse_size(value)
                if size is None:
                    _refuse(f"Invalid size '{value}'", SUFFIX_HINT)
                if size < JOURNAL_BYTES_MIN or value.startswith("-"):
                    _refuse(f"invalid size {value}, must be bigger than 64(M)")
            elif key == "dir=":
                directory = os.path.abspath(value)
            elif key == "skip":
                skip = True
        if size is None:
            _refuse("you must specify size for journal")
        self.journal = JournalConfig(size, directory, skip)

    def on_recovery(self, text: str) -> None:
        count = interval = 0
        for key, value in _words(text, "recovery"):
            if key == "max=":
                count = _leading(value) or 0
            elif key == "interval=":
                interval = _leading(value) or 0
        self.throttle = Throttle(count, interval)

    def on_disk_class(self, text: str) -> None:
        try:
            directory, name = named_class(text)
        except InvalidParameters as error:
            _refuse(str(error))
        self.disk_classes[directory] = name

    def on_recovery_delay(self, text: str) -> None:
        message = f"Invalid recovery delay '{text}': must be an integer between 0 and {DELAY_MAX_S}"
        self.recovery_delay_s = float(self._number(text, 0, DELAY_MAX_S, message))

    def on_resume_after(self, text: str) -> None:
        message = f"Invalid grace period '{text}': must be an integer between 0 and {DELAY_MAX_S}"
        self.resume_after_s = self._number(text, 0, DELAY_MAX_S, message)

    def on_local_access(self, text: str) -> None:
        mode = keyword(text)
        if mode not in (SOCKET, LOOPBACK):
            _refuse(f"Invalid local access '{text}': must be {SOCKET} or {LOOPBACK}")
        self.sockets_only = mode == SOCKET

    def on_volume_keys(self, text: str) -> None:
        from sheepdog.encryption.passphrases import COMMAND, Passphrases

        self.volume_keys = text if text.startswith(COMMAND) else os.path.abspath(text)
        try:
            Passphrases(self.volume_keys)
        except ConfigError as error:
            _refuse(str(error))

    def on_scrub(self, text: str) -> None:
        interval, rate = self.scrub.interval_s, self.scrub.rate_bytes
        for key, value in _words(text, "scrub"):
            if key == "interval=":
                unit = TIME_UNITS.get(value[-1:].lower(), 0)
                number = parse_decimal(value[:-1].rstrip() if unit else value, 0, U32_MAX)
                if number is None:
                    _refuse(f"Invalid interval '{value}': must be an integer with an optional suffix s, m, h or d")
                interval = number * (unit or 1)
            elif key == "rate=":
                message = f"Invalid rate '{value}': must be an integer between 1 and {RATE_MAX} (MB/s)"
                rate = self._number(value, 1, RATE_MAX, message) * 1_000_000
        self.scrub = ScrubConfig(interval, rate)

    def on_wq_threads(self, text: str) -> None:
        for key, value in _words(text, "wq-threads"):
            self.threads[key[:-1]] = _leading(value) or 0

    def on_log(self, text: str) -> None:
        level, form, destination, path = self.log.level, self.log.format, self.log.destination, self.log_directory
        for key, value in _words(text, "log"):
            if key in ("dir=", "dst=") and self.log_place_weaker:
                destination, path, self.log_place_weaker = "default", None, False
                self.foreground = "foreground" in self.flags
            choice = value.lower()
            if key == "level=":
                if choice not in LOG_LEVELS:
                    levels = "".join(f"\t{name}\n" for name in LOG_LEVELS)
                    raise Refused(f"Invalid log level '{value}'", hint=f"Available log levels:\n{levels}")
                level = choice
            elif key == "format=":
                if choice not in ("default", "server", "json"):
                    _refuse(f"invalid log format: {value}", "valid options are:", "\tdefault", "\tserver", "\tjson")
                form = choice
            elif key == "dir=":
                path = _log_directory(value)
            elif key == "dst=":
                if choice not in ("default", "stdout", "syslog"):
                    _refuse(f"invalid type of log destination: {value}")
                destination = choice
        if path is not None and destination != "default":
            _refuse(f"logdir ({path}) is specified but logging destination is {destination}")
        if destination == "stdout":
            self.foreground = True
        self.log_directory = path
        self.log = LogConfig(level, form, destination, None if path is None else f"{path}/{LOG_NAME}")


def plugin_spec(kind: str, text: str) -> str:
    """``NAME[:OPTIONS]`` with the name spelled as the installed plugin spells it; unchanged if there is none."""
    name, colon, options = text.partition(":")
    names = installed(kind)
    if name not in names:
        name = next((known for known in names if known.lower() == name.strip().lower()), name)
    return name + colon + options


def holds_store(directory: str) -> bool:
    """Whether a sheep has kept its data in this directory."""
    from sheepdog.toolkit.state_files import is_base  # late, because it loads slowly

    return is_base(directory)


def _words(text: str, option: str) -> Iterator[tuple[str, str]]:
    """(key, value) for each word of a list option. A word without a known key is refused when it is reached.

    Keys may have any letter case. Blanks around a word or a value are ignored, except in the name of a directory.
    """
    for word in filter(None, text.split(",")):  # as with strtok, extra commas are ignored
        key = next((key for key in LIST_KEYS[option] if word.lstrip().lower().startswith(key)), None)
        if key is None:
            _refuse(f"invalid option {word}")
        value = word.lstrip()[len(key) :]
        yield key, value if key == "dir=" else value.strip()


def _leading(text: str) -> int | None:
    """The number that the text begins with."""
    match = re.match(r"\d+", text, re.ASCII)
    return int(match.group()) if match else None


def _literal(text: str) -> str | None:
    """The text itself if it is an IPv4 or IPv6 address."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, text)
        except OSError, ValueError:
            continue
        return text
    return None


def _log_directory(text: str) -> str:
    try:
        path = os.path.realpath(text, strict=True)
    except OSError as error:
        _refuse(os.strerror(error.errno or 0))
    if not os.path.isdir(path):
        _refuse(f"log dir: {path} is not a directory")
    return path
