"""What dog knows: commands, subcommands, their options and arguments. Data only, so that looking at it costs nothing.

Each subcommand names the module of ``sheepdog_cli.dog`` that does it; nothing else of the package is imported
for it. ``letters`` gives its options in the order in which its usage shows them; a letter means what the family's
option list says, else what ``COMMON`` says. Options without a letter are our own: ``--json`` on listings, and those of
``long``.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from sheepdog_cli.getopt import Option


class Nested(NamedTuple):
    """A word below a subcommand, as ``map`` in ``dog vdi object map``.

    ``takes``: so many words may follow, none unless said.
    """

    name: str
    help: str
    needs_argument: bool = False
    nodes: bool = False
    nested: tuple[Nested, ...] = ()
    takes: int = 0


class Command(NamedTuple):
    """One subcommand.

    ``nodes``: the node list is fetched before it runs. ``needs_argument``: without arguments only the usage is shown.
    """

    family: str
    name: str
    help: str
    letters: str
    module: str
    synopsis: str = ""
    nodes: bool = False
    needs_argument: bool = False
    nested: tuple[Nested, ...] = ()
    json: bool = False
    long: tuple[Option, ...] = ()

    @property
    def title(self) -> str:
        """The words by which it is called."""
        return f"{self.family} {self.name}".rstrip()

    @property
    def takes(self) -> int:
        """So many words may follow when there is no nested one: those of the synopsis."""
        if self.nested:
            return 0
        return ANY_NUMBER if "..." in self.synopsis else len(_PLACE.findall(self.synopsis))

    def place(self, index: int) -> str:
        """What the synopsis has for the word at ``index``; empty behind its end."""
        return "".join(_PLACE.findall(self.synopsis)[index : index + 1])

    @property
    def sizes(self) -> bool:
        """What follows the name are sizes."""
        return self.synopsis.endswith(("size>", "[<len>]]"))


ANY_NUMBER = 1 << 30
_PLACE = re.compile(r"<[^>]+>|\[\w+\]")  # <vdiname>, <a name of store format>, [value]

RAW_HELP = "raw output: no headings, sizes in bytes,\n" + " " * 26 + "words separated by single blanks"

COMMON = {
    "a": Option("a", "address", "address", "address of the sheep"),
    "p": Option("p", "port", "port", "TCP port of the sheep"),
    "r": Option("r", "raw", "", RAW_HELP),
    "v": Option("v", "verbose", "", "print more detail"),
    "T": Option("T", "time", "", "print the elapsed time at the end"),
    "h": Option("h", "help", "", "show this help"),
}

CERTIFICATE = Option("", "certificate", "file", "connect with TLS and present this certificate")
JSON = Option("", "json", "", "print one JSON document")
REDUNDANCY = Option("", "redundancy", "name", "erasure code plugin to use, if several are installed")
HTTP_USER = (
    Option("", "account", "account", "account whose containers the user can access (default s3)"),
    Option("", "access-key", "key", "access key to use (default: a random one)"),
    Option("", "secret-file", "file", "read the secret key from a file, or - for stdin (default: a random one)"),
    Option("", "read-only", "", "give the user read-only access"),
)
LABEL = Option("", "label", "key[=value]", "select the volumes with this label; may be repeated", repeats=True)
NEW_LABEL = Option("", "label", "key[=value]", "add this label to the volume; may be repeated", repeats=True)
LIMITS = (
    Option("", "iops", "number", "requests per second, or none for no limit"),
    Option("", "bandwidth", "size", "bytes per second, such as 50M, or none for no limit"),
    Option("", "burst", "time", "let unused allowance accumulate for this long, such as 10s"),
)
RETENTION = (
    Option("", "hourly", "number", "keep the newest of each hour, for this many hours"),
    Option("", "daily", "number", "keep the newest of each day, for this many days"),
    Option("", "weekly", "number", "keep the newest of each week, for this many weeks"),
    Option("", "monthly", "number", "keep the newest of each month, for this many months"),
    Option("", "yearly", "number", "keep the newest of each year, for this many years"),
    Option("", "last", "number", "keep this many of the newest, regardless of age"),
)
EVERY = (
    Option("", "every", "period", "period: hour, day, week, month, year, or a duration such as 15m"),
    Option("", "at", "time", "when to run: :30 (hourly), 02:30 (daily), 'sun 02:30' (weekly), '15 02:30' (monthly)"),
    Option("", "skip-missed", "", "do not catch up on runs missed while the cluster was down"),
)
TOGETHER = Option("", "together", "", "make the snapshots crash-consistent across the volumes")
OF_CLUSTER = Option("", "cluster", "id", "use only this cluster's backups, if several clusters share the repository")
REPLACED = Option("", "replaced", "", "also expire the last backup of an earlier volume with the same name")
ENDPOINT = Option(
    "", "endpoint", "url", "URL of the S3 server (default: AWS_ENDPOINT_URL or the AWS configuration files)"
)
DRY_RUN = Option("", "dry-run", "", "report problems without repairing them")

AS_IT_IS = Option("", "raw", "", "write the input unchanged, even if it is a qcow2 or compressed file")
ENCRYPTED = Option("", "encrypted", "", "encrypt the volume")
WRITE_BACK = Option(
    "", "write-back", "", "acknowledge writes from memory, and make them durable when the guest flushes"
)
AS_STORED = Option("", "encrypted", "", "transfer the LUKS2 image of an encrypted volume instead of its plaintext")
LINKED = Option("", "linked", "", "also read files that the image refers to, such as its backing file")
FORMAT = Option(
    "", "format", "format", "image format: raw, qcow2, vmdk, vhdx, ... (default: detected from the content)"
)
WRITTEN = Option(
    "", "format", "format", "image format: raw, qcow2, vmdk, vhdx, vdi or vhd (default: from the file name)"
)
REPLACE = Option("f", "force", "", "overwrite an existing file, and skip the check for free space")
ANEW = Option("f", "force", "", "discard an interrupted import and start again")
PASSPHRASE = Option("", "passphrase-file", "file", "read the passphrase from a file, a directory or command:PROGRAM")
NEW_PASSPHRASE = Option(
    "", "new-passphrase-file", "file", "read the new passphrase from a file, a directory or command:PROGRAM"
)


def _options(*rows: Option) -> dict[str, Option]:
    return {row.letter: row for row in rows}


FAMILY_OPTIONS: dict[str, dict[str, Option]] = {
    "vdi": _options(
        Option("P", "prealloc", "", "preallocate all objects"),
        Option("n", "no-share", "", "copy the objects instead of sharing them"),
        Option("i", "index", "index", "index of a data object"),
        Option("s", "snapshot", "snapshot", "snapshot, by id or tag"),
        Option("x", "exclusive", "", "fail if the key exists"),
        Option("d", "delete", "", "delete the key"),
        Option("w", "writeback", "", "allow write-back caching"),
        Option("c", "copies", "copies", "redundancy: N replicas, or D:P data and parity shards"),
        Option("m", "max-reclaim", "max", "maximum number of block map entries to reclaim"),
        Option("F", "from", "snapshot", "the snapshot to compare with"),
        Option("f", "force", "", "do not prompt, and proceed even if a client has the volume open"),
        Option("y", "hyper", "", "create a hyper volume (up to 16 PB)"),
        Option("o", "oid", "oid", "object id, in hex"),
        Option("e", "exist", "", "only check that the objects exist"),
        Option("z", "block_size_shift", "shift", "log2 of the object size, 20 to 31"),
        Option("R", "reduce-identical-snapshots", "", "no snapshot if nothing changed since the last one"),
        Option("B", "nr-batched-reclamation", "number", "entries of the block map to reclaim per request"),
        Option("I", "reclamation-interval", "seconds", "pause between reclaim requests, in seconds"),
    ),
    "node": _options(
        Option("A", "all", "", "apply to all nodes, not only the contacted one"),
        Option("P", "progress", "", "show the progress of the node's recovery"),
        Option("w", "watch", "", "repeat every second"),
        Option("l", "local", "", "apply to the contacted node"),
        Option("R", "rate", "MB/s", "maximum read rate in MB/s"),
        Option("f", "force", "", "do not prompt for confirmation"),
    ),
    "cluster": _options(
        Option("b", "store", "store", "store driver of all nodes"),
        Option("c", "copies", "copies", "default redundancy: N replicas, or D:P data and parity shards"),
        Option("f", "force", "", "do not prompt for confirmation"),
        Option("F", "avoid-diskfull", "", "skip recovery that would fill a disk"),
        Option("l", "lock", "", "enforce volume locks"),
        Option("m", "multithread", "", "use several threads"),
        Option("R", "recyclevid", "", "reuse the ids of deleted volumes"),
        Option("t", "strict", "", "refuse writes while there are fewer zones than replicas"),
        Option("z", "block_size_shift", "shift", "default log2 of the object size, 20 to 31"),
        Option("V", "fixedvnodes", "", "use a fixed number of vnodes on every node"),
        Option("d", "diff", "", "show what changed from epoch to epoch"),
        Option("w", "watch", "", "keep running and print changes"),
    ),
    "upgrade": _options(Option("o", "orig-version", "version", "version that wrote the file, v0.7 or v0.8")),
    "benchmark": _options(
        Option("t", "total", "number", "number of writes"),
        Option("w", "workqueue", "type", "type of work queue: ordered, dynamic or fixed"),
        Option("n", "nr-threads", "number", "number of threads of a fixed queue"),
        Option("f", "force", "", "do not prompt for confirmation"),
    ),
    "vm": {},
    "backup": {},
    "trace": {},
    "nfs": {},
    "http": {},
    "plugin": {},
    "mount": _options(
        Option("o", "options", "option,...", "mount(8) options, such as allow_other or uid=USER", repeats=True),
        Option("f", "foreground", "", "stay in the foreground, with messages on stderr"),
        Option("k", "pagecache", "", "let the kernel cache volume data"),
    ),
    "umount": _options(Option("l", "lazy", "", "detach now, and finish unmounting when no file is in use")),
}

_OBJECT = (
    Nested("location", "show which nodes hold an object", nodes=True, takes=1),
    Nested("map", "show which objects are allocated", takes=1),
    Nested("dump-inode", "print an inode object from a file", takes=1),
)
_LOCK = (
    Nested("list", "list the locked volumes"),
    Nested("unlock", "release a lock by force", True, takes=1),
)
_MIRROR = (
    Nested("run", "update the mirrors of these volumes in another cluster", takes=ANY_NUMBER),
    Nested("list", "list the mirrors in a cluster and their lag"),
    Nested("promote", "turn a mirror into an ordinary volume", True, takes=ANY_NUMBER),
)
_KEY = (
    Nested("list", "list the keys, and show whether the sheep has one loaded", True, takes=1),
    Nested("add", "add a passphrase", True, takes=1),
    Nested("change", "replace a passphrase", True, takes=1),
    Nested("remove", "remove a key, by passphrase or by number", True, takes=2),
    Nested("load", "load the key into the sheep, which can then serve the volume until it exits", True, takes=1),
    Nested("unload", "remove the key from the sheep's memory", True, takes=1),
)
_LOG = (
    Nested(
        "level",
        "show or set the log level of the sheep",
        True,
        nested=(
            Nested("set", "change the level", True, takes=1),
            Nested("get", "show the level"),
            Nested("list", "list all levels"),
        ),
    ),
)
_MD = (
    Nested("info", "show the disks", nodes=True),
    Nested("plug", "add disks", True, takes=1),
    Nested("unplug", "remove disks", True, takes=1),
)
_SCRUB = (
    Nested("status", "show the progress and findings of the scrub (default)", nodes=True),
    Nested("start", "start a scrub of all stored objects", nodes=True),
    Nested("stop", "stop the running scrub", nodes=True),
)
_RECOVERY = (
    Nested("info", "show the nodes in recovery (default)"),
    Nested("set-throttle", "throttle recovery", takes=2),
    Nested("get-throttle", "show the throttle"),
)
_RECOVER = (
    Nested("force", "force a waiting cluster to start with the nodes that are present"),
    Nested("enable", "enable automatic recovery"),
    Nested("disable", "disable automatic recovery"),
)
_USER = (
    Nested("add", "add a user and print its keys", True, takes=1),
    Nested("remove", "remove a user", True, takes=1),
    Nested("list", "list the users"),
)
_CERTIFICATE = (
    Nested("show", "show the role, name and expiry of certificates", takes=ANY_NUMBER),
    Nested("authority", "create the certificate authority of a cluster", takes=1),
    Nested("node", "issue a certificate for a sheep", takes=1),
    Nested("administrator", "issue a certificate for dog", True, takes=1),
    Nested("client", "issue a certificate that can read and write only the named volumes", True, takes=ANY_NUMBER),
    Nested("renew", "reissue certificates with the same lifetime", takes=ANY_NUMBER),
    Nested("split", "write a certificate to a directory as the three files that QEMU expects", True, takes=2),
)
_SNAPSHOT = (
    Nested("save", "save all snapshots of the cluster", True, nodes=True, takes=ANY_NUMBER),
    Nested("list", "list the saved cluster snapshots", True, takes=1),
    Nested("load", "load a cluster snapshot into a new cluster", True, nodes=True, takes=ANY_NUMBER),
    Nested("show", "list the volumes in a cluster snapshot", True, nodes=True, takes=ANY_NUMBER),
)

COMMANDS: tuple[Command, ...] = (
    Command("vdi", "check", "compare the replicas of a volume and repair them", "seaphT", "vdi.check",
            "<vdiname>", True, True, long=(DRY_RUN,)),
    Command("vdi", "create", "create a volume", "PycaphrvzT", "vdi.create", "<vdiname> <size>", True, True,
            long=(REDUNDANCY, ENCRYPTED, PASSPHRASE, NEW_LABEL, WRITE_BACK)),
    Command("vdi", "import", "create a volume from an image: a file, a URL, or - for stdin", "caphzT", "vdi.importing",
            "<image> <vdiname>", True, True,
            long=(ANEW, FORMAT, LINKED, REDUNDANCY, ENCRYPTED, PASSPHRASE, NEW_LABEL)),
    Command("vdi", "export", "write a volume or snapshot as an image: to a file, or - for stdout", "saphT",
            "vdi.exporting", "<vdiname> <file>", True, True, long=(REPLACE, WRITTEN, PASSPHRASE)),
    Command("vdi", "snapshot", "snapshot a volume, or several volumes at the same point in time", "saphrvTR",
            "vdi.snapshot", "<vdiname> ...", long=(LABEL,)),
    Command("vdi", "clone", "create a volume from a snapshot", "sPnaphrvT", "vdi.clone", "<src vdi> <dst vdi>", False,
            True),
    Command("vdi", "rename", "rename a volume and its snapshots", "aphT", "vdi.rename",
            "<vdiname> <new name>", False, True),
    Command("vdi", "delete", "delete a volume or a snapshot", "safphTBIm", "vdi.delete", "<vdiname> ...",
            long=(LABEL,)),
    Command("vdi", "rollback", "roll a volume back to a snapshot", "saphfrvTBI", "vdi.rollback", "<vdiname>", False,
            True),
    Command("vdi", "list", "list volumes and snapshots", "aprhoT", "vdi.listing", "[vdiname]",
            json=True, long=(LABEL,)),
    Command("vdi", "schedule", "schedule snapshots and their retention, or list the schedules",
            "aprhvT", "schedules", "<vdiname|pattern|list|remove> ...", json=True,
            long=(*RETENTION, *EVERY, TOGETHER, LABEL)),
    Command("vdi", "limit", "set or show the IOPS and bandwidth limits of a volume", "aprhT", "vdi.limit",
            "[vdiname] ...", json=True, long=(*LIMITS, LABEL)),
    Command("vdi", "cache", "set or show the cache mode of a volume: write-through (default) or write-back", "aphT",
            "vdi.cache", "<vdiname> [mode]", False, True, json=True),
    Command("vdi", "label", "set or show the labels of a volume, such as team=web", "daphT", "vdi.label",
            "<vdiname> [label] ...", False, True, json=True),
    Command("vdi", "attach", "let a host (default: this one) write to a volume, and refuse unattached hosts", "aphT",
            "vdi.attach", "<vdiname> [host]", False, True, json=True,
            long=(Option("", "shared", "", "allow further shared attachments, as for a live migration"),)),
    Command("vdi", "detach", "revoke the write access of a host, even if it is frozen or unreachable", "aphT",
            "vdi.attach", "<vdiname> [host]", False, True, json=True,
            long=(Option("", "all", "", "detach all hosts of the volume"),)),
    Command("vdi", "unrestrict", "let every host write to a detached volume again", "aphT", "vdi.attach", "<vdiname>",
            False, True, json=True),
    Command("vdi", "attachments", "list the hosts to which volumes are attached", "aprhT", "vdi.attach", "[vdiname]",
            json=True),
    Command("vdi", "tree", "show snapshots as a tree", "aphT", "vdi.tree", json=True),
    Command("vdi", "graph", "print the snapshot and clone graph in Graphviz format", "aphT", "vdi.tree"),
    Command("vdi", "object", "inspect the objects of a volume", "isaphT", "vdi.objects", "<vdiname>", False, True,
            _OBJECT, True),
    Command("vdi", "track", "show where an object was in each epoch", "isaphoT", "vdi.track",
            "<vdiname>", True, True, json=True),
    Command("vdi", "setattr", "store an attribute", "dxaphT", "vdi.attributes", "<vdiname> <key> [value]", False, True),
    Command("vdi", "getattr", "print an attribute", "aphT", "vdi.attributes", "<vdiname> <key>", False, True),
    Command("vdi", "resize", "enlarge a volume", "aphT", "vdi.resize", "<vdiname> <new size>", False, True),
    Command("vdi", "read", "copy data from a volume to stdout", "saphT", "vdi.read_write",
            "<vdiname> [<offset> [<len>]]",
            False, True, long=(AS_STORED, PASSPHRASE)),
    Command("vdi", "write", "copy data from stdin to a volume", "apwhT", "vdi.read_write",
            "<vdiname> [<offset> [<len>]]",
            False, True, long=(AS_IT_IS, AS_STORED, PASSPHRASE)),
    Command("vdi", "backup", "write the difference between two snapshots to stdout", "sFaphT", "vdi.backup",
            "<vdiname>", True, True),
    Command("vdi", "diff", "list the ranges that differ between two snapshots", "sFaprhT", "vdi.diff", "<vdiname>",
            False, True, json=True),
    Command("vdi", "restore", "create a snapshot from the output of 'dog vdi backup'", "saphTBI", "vdi.restore",
            "<vdiname>", True, True),
    Command("vdi", "alter-copy", "change the number of replicas of a volume", "caphTf", "vdi.alter_copy", "<vdiname>",
            True, True),
    Command("vdi", "lock", "list or release volume locks", "saphT", "vdi.lock", "<vdiname>", False, True, _LOCK, True),
    Command("vdi", "mirror", "mirror volumes to another cluster", "caphT", "vdi.mirror",
            "<vdiname> ...", False, True, _MIRROR, True, long=(
                Option("", "to", "host[:port]", "address of a sheep in the other cluster"),
                Option("", "to-certificate", "file", "certificate to present to the other cluster"),
                Option("", "replace", "", "overwrite a target volume that was written to; its changes are lost"),
                LABEL,
            )),
    Command("vdi", "key", "manage the keys of an encrypted volume", "aphT", "vdi.key", "<vdiname>", False, True, _KEY,
            True, long=(PASSPHRASE, NEW_PASSPHRASE)),
    Command("vdi", "map", "attach a volume or snapshot to this host as a block device in /dev/sheepdog", "saphT",
            "vdi.mapping", "<vdiname>", False, True, json=True, long=(
                Option("", "read-only", "", "make the device read-only"),
                Option("", "persistent", "", "map the volume again at each boot (needs systemd)"),
                Option("", "as", "name", "name of the link in /dev/sheepdog (default: that of the volume)"),
                Option("", "timeout", "seconds", "fail I/O after this long without a connection (default: wait)"),
                Option("", "nbd", "address", "NBD address of the sheep (default: from this host's configuration)"),
            )),
    Command("vdi", "unmap", "remove the block device of a mapped volume, also for later boots", "shT", "vdi.mapping",
            "<vdiname|device>", False, True, long=(
                Option("f", "force", "", "also remove a device that is in use; its users get I/O errors"),
            )),
    Command("vdi", "mapped", "list the volumes that are mapped on this host", "hT", "vdi.mapping", json=True),
    Command("node", "kill", "stop a node", "aprhlT", "node.kill", "<node id>", True),
    Command("node", "list", "list the nodes", "aprhT", "node.listing", nodes=True, json=True),
    Command("node", "info", "show the disk usage of each node", "aprhT", "node.info", nodes=True, json=True),
    Command("node", "recovery", "show or throttle recovery", "aphPrT", "node.recovery",
            "[<max> <interval>]", True, False, _RECOVERY, True),
    Command("node", "md", "list, add or remove disks", "aprAfhT", "node.disks", "[disks]", False, True, _MD, True),
    Command("node", "scrub", "detect and repair corrupt objects", "aprARhT", "node.scrub",
            "", False, False, _SCRUB, True),
    Command("node", "stat", "show the counters of a node", "aprwhT", "node.stat", json=True),
    Command("node", "log", "show or set the log level", "aphT", "node.log", "", False, True, _LOG, True),
    Command("node", "vnodes", "change the number of virtual nodes", "aph", "node.vnodes",
            "<num of vnodes>", False, True,
            (Nested("set", "change the number of virtual nodes", True, takes=1),)),
    Command("node", "format", "set the store format of a node", "aphT", "node.store_format",
            "<directory of sheep> <a name of store format>", False, True),
    Command("cluster", "info", "show the cluster and its epochs", "aprhvTd", "cluster.info", nodes=True, json=True),
    Command("cluster", "format", "create a new, empty cluster", "bcltaphzTVRfF", "cluster.formatting", nodes=True,
            long=(REDUNDANCY, Option("", "thin", "", "store only written blocks, and share them with snapshots"))),
    Command("cluster", "shutdown", "shut down all nodes", "aphT", "cluster.admin"),
    Command("cluster", "snapshot", "save or load a snapshot of the whole cluster", "aphTm", "cluster.snapshot",
            "<tag|idx> <path> [vdi1] [vdi2] ...", False, True, _SNAPSHOT, True),
    Command("cluster", "recover", "control recovery", "afphT", "cluster.admin", "", False, True, _RECOVER),
    Command("cluster", "reweight", "recompute node weights from the current disk sizes", "aphT", "cluster.admin"),
    Command("cluster", "check", "check and repair all volumes", "aphT", "cluster.check", nodes=True,
            long=(DRY_RUN,)),
    Command("cluster", "alter-copy", "change the default number of replicas", "aphTcf", "cluster.alter_copy",
            nodes=True),
    Command("cluster", "health", "report problems and remedies; exit code 0 healthy, 1 degraded, 2 broken", "aprhvTw",
            "cluster.health", nodes=True, json=True),
    Command("cluster", "schedule", "run a dog command periodically, or list the schedules",
            "aprhvT", "schedules", "<name|list|remove> ...", False, True, json=True, long=EVERY),
    Command("cluster", "jobs", "show long-running jobs and their progress", "aprhTw", "cluster.jobs",
            nodes=True, json=True),
    Command("cluster", "driver", "show the state of the cluster driver", "aprhT", "cluster.driver",
             nested=(Nested("status", "show the state of the cluster driver (default)"),), json=True),
    Command("cluster", "certificate", "issue, renew and show TLS certificates", "h", "cluster.certificate",
            "[<file> [<vdiname> ...]]", False, False, _CERTIFICATE, True, long=(
                Option("", "authority", "file",
                       "certificate authority file (default: the authority.pem that sheep init wrote)"),
                Option("", "days", "number", "validity in days (default 365)"),
                Option("", "name", "text", "name of the certificate's owner, as shown in logs"),
                Option("", "host", "names", "comma-separated host names and addresses that NBD clients connect to"),
            )),
    Command("cluster", "revoke", "revoke certificates and close their connections", "afphT",
            "cluster.revoke", "[<file> ...]", True, json=True, long=(
                Option("", "name", "text", "revoke all client and administrator certificates with this name"),
                Option("", "host", "address", "revoke the certificates of a retired, lost or stolen host"),
            )),
    Command("cluster", "rotate", "rotate a secret while the cluster runs", "aphT", "cluster.rotate",
            "", True, True, (
                Nested("authority", "replace the certificate authority and the certificates of all sheep"),
                Nested("secret", "replace the secret of the Raft cluster driver"),
            ), long=(
                Option("", "authority", "file",
                       "certificate authority file (default: the authority.pem that sheep init wrote)"),
                Option("", "prepare", "",
                       "only make the sheep trust the new authority, so that clients can be renewed first"),
            )),
    Command("cluster", "local-access", "show or set how local clients connect to their sheep", "aphT",
            "cluster.local_access", "", True, False, (
                Nested("socket", "require a Unix socket or a certificate"),
                Nested("loopback", "also accept any local user over TCP without a certificate"),
            ), long=(Option("", "group", "group", "group that may use the NBD socket"),)),
    Command("cluster", "thin", "show whether the cluster is thin, or convert it", "afphT", "cluster.thin", "", True,
            False, (
                Nested("status", "show the kind of cluster, and the progress of a conversion (default)"),
                Nested("convert", "convert a classic cluster while it runs; can be interrupted and repeated"),
            ), True),
    Command("cluster", "add-voter", "add a Raft server to the voters", "aphT", "cluster.voters",
            "<host:port>", False, True),
    Command("cluster", "replace-voter", "replace a Raft voter with another server", "aphT", "cluster.voters",
            "<old host:port> <new host:port>", False, True),
    Command("vm", "list", "list the volumes, their space, and the hosts on which they are in use", "aprhT", "vm",
            json=True),
    Command("backup", "run", "back up volumes incrementally to a directory or s3://BUCKET/PREFIX",
            "aphT", "backup.run", "<repository> [vdiname] ...", False, True, json=True, long=(
                LABEL, PASSPHRASE, ENDPOINT, *RETENTION,
                Option("", "read-all", "", "also read unchanged data, and store any chunks that the repository lacks"),
                Option("", "snapshots", "", "also back up the snapshots of each volume"),
                Option("", "new-repository", "",
                       "create a new repository at an empty location that held this cluster's backups"),
                REPLACED,
            )),
    Command("backup", "list", "list the volumes that have backups, or all backups of one volume", "rhT",
            "backup.listing",
            "<repository> [vdiname]", False, True, json=True, long=(OF_CLUSTER, PASSPHRASE, ENDPOINT)),
    Command("backup", "restore", "restore volumes from backups; existing volumes are not changed", "aphT",
            "backup.restore", "<repository> [vdiname] ...", False, True, long=(
                Option("", "at", "time", "point in time to restore, or the id of a backup"),
                Option("", "as", "vdiname", "restore the volume under this name"),
                Option("", "all", "", "restore every volume that has a backup"),
                Option("", "damaged-as-zeros", "", "restore a damaged backup, with zeros in place of the lost data"),
                Option("", "snapshots", "", "also restore the snapshots in the backup"),
                OF_CLUSTER,
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "check", "verify backups, and report the data that any damage affects", "aphT", "backup.check",
            "<repository>", False, True, json=True, long=(
                Option("", "read-all", "", "also read and verify the data"),
                Option("", "remove-damaged", "", "remove damaged files from the repository"),
                Option("", "against-cluster", "", "compare the newest backups with their snapshots in the cluster"),
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "forget", "remove backups according to a retention policy, and free their space", "hT",
            "backup.forget", "<repository> [vdiname] ...", False, True, long=(
                *RETENTION, Option("", "all", "", "forget all backups of the named volumes"), REPLACED, OF_CLUSTER,
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "passphrase", "change the passphrase of an encrypted repository", "hT", "backup.passphrase",
            "<repository>", False, True, long=(PASSPHRASE, NEW_PASSPHRASE, ENDPOINT)),
    Command("trace", "enable", "start a tracer", "aph", "trace", "<tracer>", False, True),
    Command("trace", "disable", "stop a tracer and fetch its trace", "aph", "trace", "<tracer>", False, True),
    Command("trace", "status", "show the tracers", "aph", "trace"),
    Command("trace", "graph", "show the function trace", "aph", "trace", "", False, True,
            (Nested("cat", "print every call"), Nested("stat", "print the time per function"))),
    Command("nfs", "create", "export a volume over NFS (original Sheepdog daemons only)", "aph", "nfs", "<vdiname>",
            False, True),
    Command("nfs", "delete", "remove an NFS export (original Sheepdog daemons only)", "aph", "nfs", "<vdiname>", False,
            True),
    Command("http", "user", "manage S3 and Swift users", "aprhT", "http_user", "<name>", False, True, _USER,
            True, long=HTTP_USER),
    Command("upgrade", "inode-convert", "convert an inode object", "ohT", "upgrade.files",
            "<old file> <new file>", False, True),
    Command("upgrade", "epoch-convert", "convert an epoch file", "ohT", "upgrade.files",
            "<old file> <new file>", False, True),
    Command("upgrade", "config-convert", "convert a config file", "hT", "upgrade.files",
            "<old file> <new file>", False, True),
    Command("upgrade", "object-location", "show the first replica node of an object", "hT", "upgrade.files",
            "<epoch file> <oid>", False, True),
    Command("upgrade", "store-convert", "convert the objects of a stopped sheep to another store", "hT",
            "upgrade.files",
            "<path> <plain|tree>", False, True),
    Command("benchmark", "io", "measure write performance on a volume", "aprhTfwtn", "benchmark", "<vdiname>", True,
            True),
    Command("plugin", "list", "list the installed plugins", "rh", "plugin.listing", json=True),
    Command("plugin", "file", "print a file shipped with a plugin, such as alert rules; without <file>, list the files",
            "h", "plugin.file", "<plugin> [file]", False, True),
    Command("plugin", "new", "generate a working project for a new plugin", "h", "plugin.new",
            "<cluster|store|redundancy|transport|frontend|observer> <name> [directory]", False, True),
)  # fmt: skip

# Commands of one word; what follows it is their argument.
SINGLE: tuple[Command, ...] = (
    Command("mount", "", "mount the cluster's volumes as files in a directory", "apofkh", "mount",
            "<directory>", False, True, long=(Option("", "read-only", "", "mount read-only"),)),
    Command("umount", "", "unmount the volumes", "lh", "umount", "<directory>", False, True),
)  # fmt: skip


def single(word: str) -> Command | None:
    """The command that is this word alone."""
    return next((command for command in SINGLE if command.family == word), None)


def find(family: str, name: str) -> Command | None:
    for command in COMMANDS:
        if command.family == family and command.name == name:
            return command
    return None


def families() -> list[str]:
    return list(dict.fromkeys(command.family for command in COMMANDS))


def options_of(command: Command) -> list[Option]:
    """The options that the subcommand takes, in the order of its usage."""
    family = FAMILY_OPTIONS[command.family]
    options = [family.get(letter) or COMMON[letter] for letter in command.letters]
    options.extend(command.long)
    if command.json:
        options.append(JSON)
    return options


def taken_by(command: Command) -> list[Option]:
    """Those, and the one that every subcommand takes which asks a sheep: usages are as in the original without it."""
    return options_of(command) + ([CERTIFICATE] if "a" in command.letters else [])
