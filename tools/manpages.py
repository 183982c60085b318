#!/usr/bin/env python3
"""Writes cli/man/sheep.8 and cli/man/dog.8 from the declarations that ``--help`` is made of.

It also writes the summaries from which ``dog --help`` lists the commands without importing them.

    .venv/bin/python tools/manpages.py

The pages are kept with the sources, so that building a package needs nothing of ours installed. A test compares them
with the declarations.
"""

from __future__ import annotations

from pathlib import Path

from sheepdog_cli.dog.commands import all_commands, subjects
from sheepdog_cli.dog.declarations import COMMON, Command
from sheepdog_cli.getopt import Option
from sheepdog_cli.help_text import SUMMARIES
from sheepdog_cli.sheep.options import ALL_OPTIONS, ARGUMENT_HELP

PAGES = Path(__file__).resolve().parent.parent / "cli" / "man"

SHEEP_TEXT = """\
.SH NAME
sheep \\- storage daemon of Sheepdog
.SH SYNOPSIS
.B sheep
.RI [ OPTION ]...
.RI [ PATH ]
.br
.B sheep init
.RI [ OPTION ]...
.br
.B sheep join
.RI [ OPTION ]...
.I TOKEN
.br
.B sheep readdress
.RI [ OPTION ]...
.IR NEW " | " OLD = NEW ...
.br
.B sheep leave
.RI [ OPTION ]...
.SH DESCRIPTION
Sheepdog is a distributed block store for virtual machines. Each host runs
.BR sheep ;
together they store volumes redundantly and serve them to QEMU and other clients.
.PP
.B sheep init
creates a new cluster on a host, and
.B sheep join
adds a host to an existing cluster. Both write the configuration and start the sheep.
.B sheep leave
undoes that on a host that was removed from its cluster, and
.B sheep readdress
moves a host to a new address. With
.B \\-\\-help
they list their options. To use a directory with such a name, write
.IR ./init .
.PP
.I PATH
is the directory where a sheep keeps its data,
.I /tmp
by default. With
.IR BASE , D1 [, D2 ...]
metadata is in
.I BASE
and objects are only in the directories that follow it. Each is created if only its last component is missing.
.PP
Options may follow
.IR PATH ,
and long ones may be shortened to a unique prefix.
"""

SHEEP_END = """\
.SH SIGNALS
.TP
.B SIGTERM
finish the requests in flight, leave the cluster, and exit
.TP
.B SIGHUP
rotate the log
.SH EXIT STATUS
.TP
.B 0
clean shutdown; without
.B \\-f
the sheep runs in the background and has joined its cluster or is waiting for other nodes
.TP
.B 1
usage error, or the sheep could not start; the reason is on stderr
.SH FILES
.TP
.I PATH/sheep.log
the log, unless
.B \\-l
says otherwise
.TP
.I PATH/identity, DISK/sheepdog.id
which disks belong to this host, and how recent they are
.TP
.I PATH/sheepdog\\-accept, DISK/sheepdog\\-accept
create it to start once on a directory that is refused as empty or outdated
.TP
.I PATH/sheepdog\\-drop\\-disks
create it to start without the disks that are refused
.SH SEE ALSO
.BR dog (8)
"""

DOG_TEXT = """\
.SH NAME
dog \\- administration of a Sheepdog cluster
.SH SYNOPSIS
.B dog
.I COMMAND SUBCOMMAND
.RI [ OPTION ]...
.RI [ ARGUMENT ]...
.SH DESCRIPTION
.B dog
talks to one sheep, and through it to the cluster. Options may appear anywhere, and long ones may be shortened to a
unique prefix.
.B \\-h
after a subcommand prints its usage.
"""

DOG_END = """\
.SH ENVIRONMENT
.TP
.BR SHEEPDOG_DOG_ADDR ", " SHEEPDOG_DOG_PORT
the defaults of
.B \\-a
and
.B \\-p
.SH EXIT STATUS
.TP
.B 0
success
.TP
.B 1
the cluster refused the request, or its target does not exist
.TP
.B 2
no connection, or an error of dog itself
.TP
.B 3
the key exists
.TP
.B 5
no such key or vdi
.TP
.B 64
usage error
.TP
.B 255
refused by the daemon
.SH SEE ALSO
.BR sheep (8)
"""


def plain(text: str) -> str:
    """Text that is shown as it is, on one line."""
    text = " ".join(text.split()).replace("\\", "\\e").replace("-", "\\-")
    return "\\&" + text if text[:1] in (".", "'") else text


def bold(text: str) -> str:
    return f"\\fB{plain(text)}\\fR"


def entry(head: str, *body: str) -> list[str]:
    """A term and what it means."""
    return [".TP", head, *filter(None, body)]


def option_entry(option: Option) -> list[str]:
    names = ([f"-{option.letter}"] if option.letter else []) + [f"--{option.name}"]
    argument = f" \\fI{plain(option.argument)}\\fR" if option.argument else ""
    meaning = "a short help" if option.name == "help" else option.help
    return entry(", ".join(map(bold, names)) + argument, plain(meaning))


def example(text: str) -> list[str]:
    """Lines that stay as they are, below an entry."""
    lines = [plain(line) if line[:1] != "\t" else "    " + plain(line) for line in text.splitlines()]
    return [".RS", ".PP", ".nf", *lines, ".fi", ".RE"]


def sheep_page() -> str:
    lines = [".SH OPTIONS"]
    for option in ALL_OPTIONS:
        lines += option_entry(option)
        if option.name in ARGUMENT_HELP:
            lines += example(ARGUMENT_HELP[option.name])
    return page("SHEEP", SHEEP_TEXT, lines, SHEEP_END)


def dog_page() -> str:
    lines = [".SH COMMON OPTIONS", "Most subcommands take these:"]
    for option in COMMON:
        lines += option_entry(option)
    for subject in subjects():
        lines.append(f".SH {subject.name.upper()} COMMANDS")
        for command in subject.commands():
            lines += command_entry(command)
    return page("DOG", DOG_TEXT, lines, DOG_END)


def command_entry(command: Command) -> list[str]:
    own = [option for option in command.options() if option not in COMMON]
    words = [bold(f"dog {command.title}")]
    if command.nested:
        words.append(plain("{" + "|".join(word.name for word in command.nested) + "}"))
    for option in own:
        argument = f" {option.argument}" if option.argument else ""
        words.append(plain(f"[-{option.letter or '-' + option.name}{argument}]"))
    lines = entry(" ".join([*words, plain(command.synopsis)]).rstrip(), plain(command.help))
    inner: list[str] = []
    for word in list(command.walk())[1:]:
        name = bold(word.title.removeprefix(command.title))
        inner += entry(f"{name} {plain(word.synopsis)}".rstrip(), plain(word.help))
    for option in own:
        inner += option_entry(option)
    inner += entry("Example:", *"\n.br\n".join(map(plain, command.examples)).splitlines()) if command.examples else []
    return [*lines, ".RS", *inner, ".RE"] if inner else lines


def page(name: str, begin: str, lines: list[str], end: str) -> str:
    head = '.\\" Made by tools/manpages.py from the declarations of --help; changes are lost.'
    return f'{head}\n.TH {name} 8 "" Sheepdog "System administration"\n{begin}' + "\n".join(lines) + f"\n{end}"


def main() -> None:
    """The three files are up to date."""
    PAGES.mkdir(exist_ok=True)
    (PAGES / "sheep.8").write_text(sheep_page(), encoding="utf-8")
    (PAGES / "dog.8").write_text(dog_page(), encoding="utf-8")
    Path(SUMMARIES).write_text("".join(f"{one.title}\t{one.help}\n" for one in all_commands()), encoding="utf-8")


if __name__ == "__main__":
    main()
