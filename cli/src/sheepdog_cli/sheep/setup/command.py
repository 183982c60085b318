"""The command lines ``sheep init``, ``join``, ``readdress``, ``update-service`` and ``leave``."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_SUCCESS, EXIT_USAGE, Quit
from sheepdog_cli.getopt import POSITIONAL, GetoptError, Option, getopt
from sheepdog_cli.places import config_path, store_path
from sheepdog_cli.sheep.options import option_line, wrapped
from sheepdog_cli.sheep.setup.choices import Given

_HOST = (
    Option("", "address", "ADDRESS", "address on the storage network; the sheep listens only on this address"),
    Option("", "directory", "DIRECTORY", "data directory"),
    Option("", "disk", "DISK", "store objects on this blank device, or in this empty directory; may be repeated"),
    Option("", "erase", "", "format the blank devices, and delete the files in the directories, that --disk names"),
    Option("", "disk-class", "[DIR=]CLASS", "class of all disks, or of DIR (default: detected); may be repeated"),
    Option("", "processes", "", "run one sheep process per --disk, on consecutive ports from --port"),
    Option("", "port", "PORT", "TCP port of the sheep (default 7000)"),
    Option("", "zone", "NUMBER", "failure zone; replicas go to different zones (default: one zone per host)"),
    Option("", "config", "FILE", "path of the configuration file to write"),
    Option("", "nbd-group", "GROUP", "group that may use the NBD socket (default for a system service: sheepdog-nbd)"),
    Option("", "nvme", "PORT", "also serve volumes by NVMe over TCP, on this port of the address (usually 4420)"),
    Option("", "no-service", "", "start the sheep in the background instead of as a systemd service"),
    Option("", "yes", "", "accept the defaults without prompting; this does not imply --erase"),
)
_CLUSTER = (
    Option("", "driver", "DRIVER", "cluster driver: raft[:PORT] (default), or another driver as for 'sheep -c'"),
    Option("", "copies", "NUMBER", "number of replicas (default 3), or DATA:PARITY for erasure coding"),
    Option(
        "", "store", "NAME", "store plugin: packs (default), another thin one, or plain or tree for a classic cluster"
    ),
    Option("", "trash", "TIME", "keep deleted volumes restorable for this long, such as 7d (default: off)"),
    Option("", "no-tls", "", "do not authenticate or encrypt the traffic between hosts"),
    Option("", "local-access", "MODE", "socket: guarded by file permissions; loopback: open to all local users"),
    Option("", "show-token", "", "print the join token of this host's cluster and exit"),
)
_NEW_KEYS = Option("", "new-keys", "", "only update the secrets of a host that was down during a rotation")
_GATEWAY = Option("", "gateway", "", "store no objects and never become a Raft voter; for a compute-only host")
_WITNESS = Option("", "witness", "", "store no objects and only vote; for a cluster with two storage hosts")
_HELP = Option("h", "help", "", "show this help")
_LEAVE = (
    Option("", "config", "FILE", "path of the configuration file"),
    Option("", "yes", "", "do not ask for confirmation"),
)
OPTIONS = {
    "init": (*_HOST, *_CLUSTER, _HELP),
    "join": (*_HOST, _GATEWAY, _WITNESS, _NEW_KEYS, _HELP),
    "readdress": (_LEAVE[0], Option("", "force", "", "even if the cluster cannot do without this host"), _HELP),
    "update-service": (_LEAVE[0], _HELP),
    "leave": (*_LEAVE, _HELP),
}

USAGES = {
    "init": """\
Usage: sheep init [OPTION]...
Creates a new cluster on this host, and prints the command that joins other hosts to it.
""",
    "join": """\
Usage: sheep join [OPTION]... TOKEN
Adds this host to the cluster that TOKEN identifies. 'sheep init' prints the token, and 'sheep init --show-token' on any
member prints it again. The token grants read and write access to every volume. If TOKEN is -, it is read from stdin,
which keeps it out of the process list.
""",
    "readdress": """\
Usage: sheep readdress [OPTION]... NEW | OLD=NEW...
Moves this host to its new IP address: its configuration, certificate, Raft vote and attachments. It refuses if the
running cluster cannot do without the host. It restarts the sheep, and
waits until the cluster has placed the data for the new address. If the old addresses do not work any more, run the
command on every host, with the same OLD=NEW for all hosts that have moved. The cluster starts when the last one has.
""",
    "update-service": """\
Usage: sheep update-service [OPTION]...
Changes the systemd unit that an earlier release has written, so that the service runs without its data disks and mounts
those that come late. It keeps your own changes, and does not restart the sheep.
""",
    "leave": """\
Usage: sheep leave [OPTION]...
Undoes 'sheep init' or 'sheep join' after 'dog node remove' has taken this host out of its cluster. It removes the
service, the configuration and the cluster's secrets, and unmounts the devices that Sheepdog has mounted. It deletes no
data.
""",
}


def help_text(verb: str) -> str:
    """What ``sheep VERB --help`` prints."""
    usage, _, what = USAGES[verb].partition("\n")
    defaults = f"By default the configuration is in {config_path()} and the data in {store_path()}."
    prompts = (
        "" if verb in ("readdress", "update-service") else "On a terminal, the command prompts for missing values. "
    )
    return "\n".join([usage, wrapped(what), "", *map(option_line, OPTIONS[verb]), "", wrapped(prompts + defaults), ""])


def _check_meant(name: str) -> None:
    """:raises ConfigError: the word could as well name a store directory that is here."""
    if may_exist(f"{name}/obj") or may_exist(f"{name}/config"):
        raise ConfigError(
            f"'{name}' is both a command and a sheep directory here: use ./{name} for the directory, or run the "
            "command from another directory"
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
            elif option.name == "disk-class":
                given.disk_classes.append(text)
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
    except SheepdogError as error:
        sys.stdout.flush()
        sys.stderr.write(f"sheep {verb}: {error}\n")
        return EXIT_FAILURE
    except Quit as quit_:  # said already
        sys.stderr.write(f"Run 'sheep {verb}' again to resume.\n")
        return quit_.code
    except KeyboardInterrupt:
        sys.stderr.write(f"\nInterrupted; run 'sheep {verb}' again to resume.\n")
        return 130
    return EXIT_SUCCESS


def _run(verb: str) -> Callable[[Given, Sequence[str]], None]:
    if verb == "init":
        from sheepdog_cli.sheep.setup.first import init

        return init
    if verb == "readdress":
        from sheepdog_cli.sheep.setup.readdress import readdress

        return readdress
    if verb == "update-service":
        from sheepdog_cli.sheep.setup.update import update_service

        return update_service
    if verb == "leave":
        from sheepdog_cli.sheep.setup.leave import leave

        return leave
    from sheepdog_cli.sheep.setup.other import join

    return join
