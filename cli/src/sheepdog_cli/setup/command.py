"""The command lines ``sheep init`` and ``sheep join``."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence

from sheepdog.errors import ConfigError
from sheepdog_cli.getopt import POSITIONAL, GetoptError, Option, getopt
from sheepdog_cli.places import config_path, store_path
from sheepdog_cli.session import EXIT_FAILURE, EXIT_SUCCESS, EXIT_USAGE, Quit
from sheepdog_cli.setup.choices import Given

COLUMN = 22

_HOST = (
    Option("", "address", "ADDRESS", "of this host on the storage network; the only one where its sheep listens"),
    Option("", "directory", "DIRECTORY", "for the data"),
    Option("", "disk", "DIRECTORY", "on a further disk; objects are only on these then; may be repeated"),
    Option("", "processes", "", "a sheep in a process of its own on each --disk, at ports from --port on"),
    Option("", "port", "PORT", "TCP port of the sheep (7000)"),
    Option("", "zone", "NUMBER", "failure zone: no two copies are in one (each host is one)"),
    Option("", "config", "FILE", "where the configuration is written"),
    Option("", "nbd-group", "GROUP", "its members may use the NBD socket (sheepdog-nbd, made for a system service)"),
    Option("", "no-service", "", "start the sheep in the background, not as a service of systemd"),
    Option("", "yes", "", "ask nothing, take the defaults"),
)
_CLUSTER = (
    Option("", "driver", "DRIVER", "raft[:PORT] (default), or another one with its options, as 'sheep -c' takes it"),
    Option("", "copies", "NUMBER", "of everything that is stored (3), or DATA:PARITY for an erasure code"),
    Option("", "no-tls", "", "hosts talk to each other without certificates and encryption"),
    Option("", "local-access", "MODE", "socket: guarded by file permissions; loopback: open to all local users"),
    Option("", "show-token", "", "print the token of this host's cluster, and do nothing else"),
)
_NEW_KEYS = Option("", "new-keys", "", "only replace the secrets of a host that was away while they were rotated")
_HELP = Option("h", "help", "", "this text")
OPTIONS = {"init": (*_HOST, *_CLUSTER, _HELP), "join": (*_HOST, _NEW_KEYS, _HELP)}

_WHAT = {
    "init": """\
Usage: sheep init [OPTION]...
Makes this host the first one of a new cluster, and prints what to type on the others.
""",
    "join": """\
Usage: sheep join [OPTION]... TOKEN
Makes this host a member of the cluster that TOKEN is of: 'sheep init' printed it, and 'sheep init --show-token' on any
member does. Whoever has it can read and change every volume. With - it is read from stdin, so that no list of processes
shows it.
""",
}


def help_text(verb: str) -> str:
    """What ``sheep VERB --help`` prints."""
    lines = [f"      --{option.name:<{COLUMN}}{option.help}" for option in OPTIONS[verb] if not option.letter]
    lines.append(f"  -h, --{_HELP.name:<{COLUMN}}{_HELP.help}")
    defaults = f"By default the configuration is in {config_path()} and the data in {store_path()}."
    return f"{_WHAT[verb]}\n" + "\n".join(lines) + f"\n\nWhat is not given is asked on a terminal.\n{defaults}\n"


def _check_meant(name: str) -> None:
    """:raises ConfigError: the word could as well name a store directory that is here."""
    if os.path.isdir(f"{name}/obj") or os.path.exists(f"{name}/config"):
        raise ConfigError(
            f"'{name}' is a command, and here also the directory of a sheep: say ./{name} for the directory, or type "
            "the command in another one"
        )


def main(words: Sequence[str]) -> int:
    """Runs the command and returns its exit code.

    :param words: the verb and what follows.
    """
    verb = words[0]
    given, rest = Given(), []
    try:
        for option, text in getopt(f"sheep {verb}", words[1:], OPTIONS[verb]):
            if option is POSITIONAL:
                rest.append(text)
            elif option.name == "disk":
                given.disks.append(text)
            elif option.argument:
                given.values[option.name] = text
            else:
                given.flags.add(option.name)
    except GetoptError as error:
        sys.stderr.write(f"{error}\nTry 'sheep {verb} --help' for more information.\n")
        return EXIT_USAGE
    if "help" in given.flags:
        sys.stdout.write(help_text(verb))
        return EXIT_SUCCESS
    try:
        _check_meant(verb)
        _run(verb)(given, rest)
    except ConfigError as error:
        sys.stdout.flush()
        sys.stderr.write(f"sheep {verb}: {error}\n")
        return EXIT_FAILURE
    except Quit as quit_:  # said already
        sys.stderr.write(f"'sheep {verb}' goes on where it was.\n")
        return quit_.code
    except KeyboardInterrupt:
        sys.stderr.write(f"\nInterrupted; 'sheep {verb}' goes on where it was.\n")
        return 130
    return EXIT_SUCCESS


def _run(verb: str) -> Callable[[Given, Sequence[str]], None]:
    if verb == "init":
        from sheepdog_cli.setup.first import init

        return init
    from sheepdog_cli.setup.other import join

    return join
