"""The option table of ``sheep`` and everything it prints about it."""

from __future__ import annotations

from sheepdog import __version__
from sheepdog_cli.getopt import Option
from sheepdog_cli.help_text import fill

COLUMN = 21  # two more than the longest name

# In the order of the help text: alphabetical ignoring case, lower case before upper case of the same letter.
OPTIONS = (
    Option("b", "bindaddr", "ADDRESS", "listen on this address only"),
    Option("c", "cluster", "DRIVER", "cluster driver and its options"),
    Option("D", "directio", "", "bypass the page cache for data objects"),
    Option("f", "foreground", "", "stay in the foreground"),
    Option("g", "gateway", "", "run as a gateway that stores no objects"),
    Option("h", "help", "", "show this help"),
    Option("i", "ioaddr", "LIST", "second network for traffic between sheep"),
    Option("j", "journal", "LIST", "enable the write journal"),
    Option("l", "log", "LIST", "log level, format, directory and destination"),
    Option("n", "nosync", "", "do not flush writes; a power loss can lose data"),
    Option("p", "port", "PORT", "TCP port (default 7000)"),
    Option("P", "pidfile", "PATH", "write the process id to a file"),
    Option("r", "http", "LIST", "serve S3 and Swift objects over HTTP", repeats=True),
    Option("R", "recovery", "LIST", "throttle recovery"),
    Option("u", "upgrade", "", "upgrade an older store, or print the steps for it"),
    Option("v", "version", "", "print the version"),
    Option("V", "vnodes", "NUMBER", "fixed number of virtual nodes"),
    Option("w", "wq-threads", "LIST", "for compatibility; the counts are only logged"),
    Option("W", "wildcard-recovery", "", "query every node for objects in the first recovery"),
    Option("x", "max-dynamic-threads", "NUMBER", "most worker threads to start"),
    Option("y", "myaddr", "ADDRESS", "address announced to other sheep"),
    Option("z", "zone", "NUMBER", "failure zone"),
)  # fmt: skip

# Additions of this implementation; they have no letters.
EXTENSIONS = (
    Option("", "config", "FILE", "read options from a TOML file; the command line overrides it"),
    Option("", "store", "NAME", "store plugin"),
    Option("", "redundancy", "NAME", "erasure code plugin"),
    Option(
        "", "transport", "NAME[:OPTIONS]", "transport plugin (default tcp); tls:cert=FILE encrypts and authenticates"
    ),
    Option(
        "", "nbd", "[HOST:]PORT", "serve volumes over NBD at [HOST:]PORT or unix:PATH; may be repeated", repeats=True
    ),
    Option("", "nvme", "[HOST:]PORT", "serve attached volumes by NVMe over TCP; may be repeated", repeats=True),
    Option(
        "", "local-access", "MODE", "socket: local clients need a Unix socket or a certificate; loopback: they do not"
    ),
    Option("", "metrics", "[HOST:]PORT", "serve Prometheus metrics; on loopback only unless HOST is given"),
    Option(
        "", "traces", "URL[,every=N]", "send a trace of one in N requests to an OpenTelemetry collector (default 1000)"
    ),
    Option("", "rest", "[HOST:]PORT", "serve the management API as REST; on loopback only unless HOST is given"),
    Option("", "web", "[HOST:]PORT", "serve the cluster's web page; on loopback only unless HOST is given"),
    Option(
        "",
        "frontend",
        "NAME[:OPTIONS]",
        "serve volumes through another front end plugin; may be repeated",
        repeats=True,
    ),
    Option("", "processes", "", "run one sheep process per PATH, on consecutive ports from PORT"),
    Option("", "witness", "", "as --gateway, for the third Raft voter of a cluster with two storage hosts"),
    Option("", "recovery-delay", "SECONDS", "grace period before the data of a node that left is rebuilt (default 0)"),
    Option(
        "",
        "resume-after",
        "SECONDS",
        "seconds after an outage to resume without absent nodes, if no data is lost (0: never)",
    ),
    Option(
        "",
        "disk-class",
        "[DIR=]CLASS",
        "class of all disks, or of those in DIR (default: detected); may be repeated",
        repeats=True,
    ),
    Option("", "disk-vnodes", "", "assign vnodes to disks in proportion to their size; set it on every sheep or none"),
    Option("", "volume-keys", "PATH|command:PROGRAM", "passphrases of encrypted volumes"),
    Option("", "scrub", "LIST", "interval and read rate of the scrub, which detects corrupt objects"),
)

ALL_OPTIONS = OPTIONS + EXTENSIONS

SETUP = {
    "init": "creates a new cluster on this host; see 'sheep init --help'",
    "join": "adds this host to an existing cluster; see 'sheep join --help'",
    "readdress": "moves this host to a new address; see 'sheep readdress --help'",
    "update-service": "updates the systemd unit after an upgrade; see 'sheep update-service --help'",
    "leave": "undoes 'sheep join' on a host that was removed; see 'sheep leave --help'",
}
"""Commands, where they are the first word; a directory of that name is ``./init``."""

TRY = "Try 'sheep --help' for more information."

# Printed on stdout when the argument of an option is missing.
ARGUMENT_HELP = {
    "bindaddr": """\
-b ADDRESS   listen on this IPv4 or IPv6 address only
Example:
\t$ sheep -b 192.168.1.1 /srv/sheep
""",
    "cluster": """\
-c DRIVER[:OPTIONS]   cluster driver, which tracks membership
Examples:
\t$ sheep -c local /srv/sheep
\t$ sheep -c zookeeper:10.0.0.1:2181,10.0.0.2:2181/prod,timeout=3000 /srv/sheep
""",
    "config": """\
--config FILE   keys are the long option names; directory and disks replace PATH
Example:
\t$ cat /etc/sheepdog/sheep.toml
\tcluster = "zookeeper:10.0.0.1:2181,10.0.0.2:2181/prod"
\tdirectory = "/var/lib/sheepdog"
\tdisks = ["/disk1", "/disk2"]
\tnbd = 10809
\tlog = { level = "notice", format = "json" }
\t$ sheep --config /etc/sheepdog/sheep.toml
""",
    "ioaddr": """\
-i host=ADDRESS[,port=PORT]   also listen here for other sheep (default port 7000)
Example:
\t$ sheep -i host=10.1.0.5,port=7001 /srv/sheep
""",
    "journal": """\
-j size=SIZE[,dir=DIRECTORY][,skip]   write journal with a total size of SIZE (at least 64M);
skip: do not replay the journal after a crash
Example:
\t$ sheep -j size=256M,dir=/ssd/journal /srv/sheep
""",
    "log": """\
-l level=LEVEL,format=FORMAT,dir=DIRECTORY,dst=DESTINATION   in any order, all optional
LEVEL: emerg alert crit err warning notice info debug
FORMAT: server default json
DESTINATION: default (DIRECTORY/sheep.log), stdout, syslog
Example:
\t$ sheep -l level=debug,format=json,dir=/var/log /srv/sheep
""",
    "http": """\
-r host=HOST,port=PORT,buffer=SIZE,swift,s3   in any order, all optional
anonymous, anonymous=read: give clients without keys write, or read-only, access to every object
The port speaks HTTP, and FastCGI to a web server.
Example:
\t$ sheep -r host=localhost,port=8000,buffer=32M,swift /srv/sheep
""",
    "recovery": """\
-R max=NUMBER,interval=MILLISECONDS   pause after every NUMBER recovered objects
Example:
\t$ sheep -R max=50,interval=1000 /srv/sheep
""",
    "scrub": """\
--scrub interval=TIME,rate=MB/s   scrub all objects once per TIME (default 7d), at up to this rate (default 32)
TIME: seconds, or a number with s, m, h or d; 0: scrub only on 'dog node scrub start'
Example:
\t$ sheep --scrub interval=14d,rate=50 /srv/sheep
""",
    "volume-keys": """\
--volume-keys FILE              the passphrase of all encrypted volumes
--volume-keys DIRECTORY         one passphrase file per volume, named after the volume
--volume-keys command:PROGRAM   PROGRAM prints the passphrase; {} in its arguments becomes the volume name
Examples:
\t$ sheep --volume-keys /etc/sheepdog/keys /srv/sheep
\t$ sheep --volume-keys 'command:vault kv get -field=passphrase secret/sheepdog/{}' /srv/sheep
""",
    "vnodes": """\
-V NUMBER   fixed number of virtual nodes, 1 to 65535
Example:
\t$ sheep -V 100 /srv/sheep
""",
    "myaddr": """\
-y ADDRESS   address at which other sheep and clients reach this sheep
Example:
\t$ sheep -y 192.168.1.1 /srv/sheep
""",
    "zone": """\
-z NUMBER   failure zone, 0 to 4294967295; the replicas of an object go to different zones
Example:
\t$ sheep -z 1 /srv/sheep
""",
}


def help_text() -> str:
    """What ``sheep -h`` prints."""
    lines = [
        f"Sheepdog daemon (version {__version__})",
        "Usage: sheep [OPTION]... [PATH] (default: /tmp)",
        "Options:",
    ]
    lines += [option_line(option) for option in ALL_OPTIONS]
    lines += ["", *(wrapped(f"'sheep {verb}' {what}", "    ") for verb, what in SETUP.items())]
    lines += ["", wrapped("Options that take lists print their keys when the list is missing, as in 'sheep -l'.")]
    return "\n".join(lines) + "\n"


def option_line(option: Option) -> str:
    """The option and its description, in a help text."""
    names = f"  {f'-{option.letter},' if option.letter else '   '} --{option.name:<{COLUMN}}"
    return fill(option.help.split(), names, " " * len(names))


def wrapped(text: str, indent: str = "") -> str:
    """A paragraph in lines that fit a terminal."""
    return fill(text.split(), "", indent)


def installed(kind: str) -> list[str]:
    """Names of the installed plugins of a kind, sorted; nothing is imported."""
    from sheepdog.plugins import plugin_names

    return plugin_names(kind)


def drivers_line() -> str:
    return "\tCluster drivers: " + " ".join(installed("cluster"))


def version_text(*, drivers: bool, disk_vnodes: bool) -> str:
    """What ``sheep -v`` prints.

    :param drivers: false when a driver was chosen already.
    :param disk_vnodes: vnodes belong to disks, as in an original that was built so; scripts may act on it.
    """
    lines = [f"Sheepdog daemon version {__version__}", "", "Supported features:"]
    if drivers:
        lines.append(drivers_line())
    present: list[str] = [name for name in ("http", "nfs") if name in installed("frontend")]
    present += ["diskvnodes"] if disk_vnodes else []
    lines.append("\tMiscellaneous: " + " ".join([*present, "trace"]))
    return "\n".join(lines) + "\n"
