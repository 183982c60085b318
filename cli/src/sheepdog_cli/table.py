"""What dog knows: commands, subcommands, their options and arguments. Data only, so that looking at it costs nothing.

Each subcommand names the module of ``sheepdog_cli.dog_commands`` that does it; nothing else of the package is imported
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
    "a": Option("a", "address", "address", "sheep to contact"),
    "p": Option("p", "port", "port", "its TCP port"),
    "r": Option("r", "raw", "", RAW_HELP),
    "v": Option("v", "verbose", "", "print more"),
    "T": Option("T", "time", "", "print the elapsed time at the end"),
    "h": Option("h", "help", "", "this text"),
}

CERTIFICATE = Option("", "certificate", "file", "show this certificate to the sheep, and speak TLS")
JSON = Option("", "json", "", "print one JSON document")
REDUNDANCY = Option("", "redundancy", "name", "the plugin that makes the strips, where several can")
HTTP_USER = (
    Option("", "account", "account", "whose containers the user sees; s3 unless said"),
    Option("", "access-key", "key", "the user's, instead of a drawn one"),
    Option("", "secret-file", "file", "has the secret key, instead of a drawn one; - for stdin"),
    Option("", "read-only", "", "the user may change nothing"),
)
LABEL = Option("", "label", "key[=value]", "the vdis with that label; may be repeated", repeats=True)
NEW_LABEL = Option("", "label", "key[=value]", "put that label on the vdi; may be repeated", repeats=True)
LIMITS = (
    Option("", "iops", "number", "requests per second; none for no limit"),
    Option("", "bandwidth", "size", "bytes per second, as 50M; none for no limit"),
    Option("", "burst", "time", "what is not used is saved up for so long, as 10s"),
)
RETENTION = (
    Option("", "hourly", "number", "keep the last of each of so many hours"),
    Option("", "daily", "number", "of so many days"),
    Option("", "weekly", "number", "of so many weeks"),
    Option("", "monthly", "number", "of so many months"),
    Option("", "yearly", "number", "of so many years"),
    Option("", "last", "number", "keep so many, whenever they were made"),
)
EVERY = (
    Option("", "every", "period", "hour, day, week, month, year, or a time such as 15m"),
    Option("", "at", "time", "as 02:30; 'sun 02:30' in a week, '15 02:30' in a month, :30 in an hour"),
    Option("", "skip-missed", "", "what was due while nothing ran is not made up for"),
)
TOGETHER = Option("", "together", "", "the snapshots of all these vdis are of one moment")
OF_CLUSTER = Option("", "cluster", "id", "only the backups of this cluster, where several share the place")
REPLACED = Option("", "replaced", "", "let the last backup of an earlier volume with the same name expire too")
ENDPOINT = Option("", "endpoint", "url", "the S3 server; else as AWS_ENDPOINT_URL or the files of AWS tools say")
DRY_RUN = Option("", "dry-run", "", "say what is wrong and repair nothing")

AS_IT_IS = Option("", "raw", "", "write the file as it is, also a qcow2 or a compressed one")
ENCRYPTED = Option("", "encrypted", "", "encrypt what is in the vdi")
AS_STORED = Option("", "encrypted", "", "not what is in an encrypted vdi, but the LUKS2 disk that it is")
LINKED = Option("", "linked", "", "read also the other files that the image names, as its backing file")
FORMAT = Option("", "format", "format", "raw, qcow2, vmdk, vhdx, ... instead of what the file says")
WRITTEN = Option("", "format", "format", "raw, qcow2, vmdk, vhdx, vdi or vhd, instead of what the file's name says")
REPLACE = Option("f", "force", "", "replace a file, and try it also where space may be short")
ANEW = Option("f", "force", "", "begin anew what was killed")
PASSPHRASE = Option("", "passphrase-file", "file", "has the passphrase; also directory, command:PROGRAM")
NEW_PASSPHRASE = Option("", "new-passphrase-file", "file", "has the new passphrase, likewise")


def _options(*rows: Option) -> dict[str, Option]:
    return {row.letter: row for row in rows}


FAMILY_OPTIONS: dict[str, dict[str, Option]] = {
    "vdi": _options(
        Option("P", "prealloc", "", "write every object at once"),
        Option("n", "no-share", "", "copy the objects instead of sharing them"),
        Option("i", "index", "index", "index of a data object"),
        Option("s", "snapshot", "snapshot", "snapshot, by id or tag"),
        Option("x", "exclusive", "", "fail if the key exists"),
        Option("d", "delete", "", "delete the key"),
        Option("w", "writeback", "", "allow write-back caching"),
        Option("c", "copies", "copies", "redundancy: N copies, or D:P strips"),
        Option("m", "max-reclaim", "max", "clear at most that many entries"),
        Option("F", "from", "snapshot", "the snapshot to compare with"),
        Option("f", "force", "", "ask nothing; also if somebody has the vdi open"),
        Option("y", "hyper", "", "a hyper volume (up to 16 PB)"),
        Option("o", "oid", "oid", "object id, in hex"),
        Option("e", "exist", "", "only look whether objects exist"),
        Option("z", "block_size_shift", "shift", "log2 of the object size, 20 to 31"),
        Option("R", "reduce-identical-snapshots", "", "no snapshot if nothing changed since the last"),
        Option("B", "nr-batched-reclamation", "number", "entries cleared per request"),
        Option("I", "reclamation-interval", "seconds", "pause between those requests"),
    ),
    "node": _options(
        Option("A", "all", "", "all nodes, not only the contacted one"),
        Option("P", "progress", "", "follow the recovery of the node"),
        Option("w", "watch", "", "repeat every second"),
        Option("l", "local", "", "the contacted node itself"),
        Option("R", "rate", "MB/s", "read at most so much"),
        Option("f", "force", "", "ask nothing"),
    ),
    "cluster": _options(
        Option("b", "store", "store", "store driver of all nodes"),
        Option("c", "copies", "copies", "default redundancy: N copies, or D:P strips"),
        Option("f", "force", "", "ask nothing"),
        Option("F", "avoid-diskfull", "", "skip recovery that would fill a disk"),
        Option("l", "lock", "", "enforce the locking of vdis"),
        Option("m", "multithread", "", "use several threads"),
        Option("R", "recyclevid", "", "use the ids of deleted vdis again"),
        Option("t", "strict", "", "refuse writes while zones are fewer than copies"),
        Option("z", "block_size_shift", "shift", "default log2 of the object size, 20 to 31"),
        Option("V", "fixedvnodes", "", "all sheep have fixed numbers of vnodes"),
        Option("d", "diff", "", "show what changed from epoch to epoch"),
        Option("w", "watch", "", "go on, and tell what changes"),
    ),
    "upgrade": _options(Option("o", "orig-version", "version", "version that wrote the file, v0.7 or v0.8")),
    "benchmark": _options(
        Option("t", "total", "number", "number of writes"),
        Option("w", "workqueue", "type", "ordered, dynamic or fixed"),
        Option("n", "nr-threads", "number", "threads of a fixed queue"),
        Option("f", "force", "", "ask nothing"),
    ),
    "backup": {},
    "trace": {},
    "nfs": {},
    "http": {},
    "plugin": {},
    "mount": _options(
        Option("o", "options", "option,...", "as those of mount(8), such as allow_other or uid=USER", repeats=True),
        Option("f", "foreground", "", "stay in the foreground, with messages on stderr"),
        Option("k", "pagecache", "", "the kernel may keep what volumes held"),
    ),
    "umount": _options(Option("l", "lazy", "", "also if something there is in use: it goes when that ends")),
}

_OBJECT = (
    Nested("location", "show which nodes hold an object", nodes=True, takes=1),
    Nested("map", "show which objects are allocated", takes=1),
    Nested("dump-inode", "print an inode object from a file", takes=1),
)
_LOCK = (
    Nested("list", "list the locked vdis"),
    Nested("unlock", "release a lock by force", True, takes=1),
)
_MIRROR = (
    Nested("run", "bring copies in another cluster up to these vdis", takes=ANY_NUMBER),
    Nested("list", "show the copies that a cluster has, and how old they are"),
    Nested("promote", "make a copy an ordinary vdi of its cluster", True, takes=ANY_NUMBER),
)
_KEY = (
    Nested("list", "show the keys, and whether the sheep has one", True, takes=1),
    Nested("add", "let one more passphrase open the vdi", True, takes=1),
    Nested("change", "put a new passphrase in the place of another", True, takes=1),
    Nested("remove", "let a passphrase, or the key of a number, open it no more", True, takes=2),
    Nested("load", "let the sheep serve the vdi, until it ends", True, takes=1),
    Nested("unload", "let the sheep forget the key", True, takes=1),
)
_LOG = (
    Nested(
        "level",
        "the log level of the daemon",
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
    Nested("unplug", "take disks out", True, takes=1),
)
_SCRUB = (
    Nested("status", "show what the scrub does and has found (default)", nodes=True),
    Nested("start", "look at everything that is stored", nodes=True),
    Nested("stop", "interrupt it", nodes=True),
)
_RECOVERY = (
    Nested("info", "show the nodes in recovery (default)"),
    Nested("set-throttle", "slow recovery down", takes=2),
    Nested("get-throttle", "show the throttle"),
)
_RECOVER = (
    Nested("force", "run a waiting cluster with the nodes present"),
    Nested("enable", "recover automatically"),
    Nested("disable", "do not recover automatically"),
)
_USER = (
    Nested("add", "let somebody in, and print his keys", True, takes=1),
    Nested("remove", "let somebody in no more", True, takes=1),
    Nested("list", "show who may come in"),
)
_CERTIFICATE = (
    Nested("show", "say whose certificates these are, and how long they are valid", takes=ANY_NUMBER),
    Nested("authority", "make the authority of a cluster", takes=1),
    Nested("node", "make the certificate of a sheep", takes=1),
    Nested("administrator", "make a certificate for dog", True, takes=1),
    Nested("client", "make one that reads and writes the named vdis only", True, takes=ANY_NUMBER),
    Nested("renew", "make new ones in place of these, for as long again", takes=ANY_NUMBER),
    Nested("split", "write a certificate into a directory as the three files that QEMU wants", True, takes=2),
)
_SNAPSHOT = (
    Nested("save", "save all snapshots of the cluster", True, nodes=True, takes=ANY_NUMBER),
    Nested("list", "list what is saved", True, takes=1),
    Nested("load", "load into a new cluster", True, nodes=True, takes=ANY_NUMBER),
    Nested("show", "list the vdis of one saved state", True, nodes=True, takes=ANY_NUMBER),
)

COMMANDS: tuple[Command, ...] = (
    Command("vdi", "check", "compare the copies of a vdi and repair them", "seaphT", "vdi_check",
            "<vdiname>", True, True, long=(DRY_RUN,)),
    Command("vdi", "create", "make a new vdi", "PycaphrvzT", "vdi_create", "<vdiname> <size>", True, True,
            long=(REDUNDANCY, ENCRYPTED, PASSPHRASE, NEW_LABEL)),
    Command("vdi", "import", "make a vdi of an image: a file, a URL, or - for stdin", "caphzT", "vdi_import",
            "<image> <vdiname>", True, True,
            long=(ANEW, FORMAT, LINKED, REDUNDANCY, ENCRYPTED, PASSPHRASE, NEW_LABEL)),
    Command("vdi", "export", "make an image of a vdi or snapshot: a file, or - for stdout", "saphT", "vdi_export",
            "<vdiname> <file>", True, True, long=(REPLACE, WRITTEN, PASSPHRASE)),
    Command("vdi", "snapshot", "freeze the state of a vdi, or of several at one moment", "saphrvTR", "vdi_snapshot",
            "<vdiname> ...", long=(LABEL,)),
    Command("vdi", "clone", "make a vdi from a snapshot", "sPnaphrvT", "vdi_clone", "<src vdi> <dst vdi>", False, True),
    Command("vdi", "rename", "give a vdi and its snapshots another name", "aphT", "vdi_rename",
            "<vdiname> <new name>", False, True),
    Command("vdi", "delete", "delete a vdi or a snapshot", "safphTBIm", "vdi_delete", "<vdiname> ...", long=(LABEL,)),
    Command("vdi", "rollback", "go back to a snapshot", "saphfrvTBI", "vdi_rollback", "<vdiname>", False, True),
    Command("vdi", "list", "list vdis and snapshots", "aprhoT", "vdi_list", "[vdiname]", json=True, long=(LABEL,)),
    Command("vdi", "schedule", "let the cluster make snapshots, and delete old ones; or list what is scheduled",
            "aprhvT", "schedules", "<vdiname|pattern|list|remove> ...", json=True,
            long=(*RETENTION, *EVERY, TOGETHER, LABEL)),
    Command("vdi", "limit", "limit what guests may ask of a vdi, or show the limits", "aprhT", "vdi_limit",
            "[vdiname] ...", json=True, long=(*LIMITS, LABEL)),
    Command("vdi", "label", "put labels on a vdi, such as team=web, or show them", "daphT", "vdi_label",
            "<vdiname> [label] ...", False, True, json=True),
    Command("vdi", "tree", "show snapshots as a tree", "aphT", "vdi_tree", json=True),
    Command("vdi", "graph", "show the family of all vdis for Graphviz", "aphT", "vdi_tree"),
    Command("vdi", "object", "look at objects", "isaphT", "vdi_object", "<vdiname>", False, True, _OBJECT, True),
    Command("vdi", "track", "show where an object was in each epoch", "isaphoT", "vdi_track",
            "<vdiname>", True, True, json=True),
    Command("vdi", "setattr", "store an attribute", "dxaphT", "vdi_attr", "<vdiname> <key> [value]", False, True),
    Command("vdi", "getattr", "print an attribute", "aphT", "vdi_attr", "<vdiname> <key>", False, True),
    Command("vdi", "resize", "make a vdi larger", "aphT", "vdi_resize", "<vdiname> <new size>", False, True),
    Command("vdi", "read", "copy data to stdout", "saphT", "vdi_io", "<vdiname> [<offset> [<len>]]", False, True,
            long=(AS_STORED, PASSPHRASE)),
    Command("vdi", "write", "copy data from stdin", "apwhT", "vdi_io", "<vdiname> [<offset> [<len>]]", False, True,
            long=(AS_IT_IS, AS_STORED, PASSPHRASE)),
    Command("vdi", "backup", "write the difference of two snapshots", "sFaphT", "vdi_backup", "<vdiname>", True, True),
    Command("vdi", "restore", "make a snapshot from a backup", "saphTBI", "vdi_restore", "<vdiname>", True, True),
    Command("vdi", "alter-copy", "change the number of copies", "caphTf", "vdi_alter_copy", "<vdiname>", True, True),
    Command("vdi", "lock", "look at locks", "saphT", "vdi_lock", "<vdiname>", False, True, _LOCK, True),
    Command("vdi", "mirror", "keep copies of vdis in another cluster", "caphT", "vdi_mirror",
            "<vdiname> ...", False, True, _MIRROR, True, long=(
                Option("", "to", "host[:port]", "a sheep of the other cluster"),
                Option("", "to-certificate", "file", "show this certificate there"),
                Option("", "replace", "", "what was written to such a vdi there is lost"),
                LABEL,
            )),
    Command("vdi", "key", "change who can open an encrypted vdi", "aphT", "vdi_key", "<vdiname>", False, True, _KEY,
            True, long=(PASSPHRASE, NEW_PASSPHRASE)),
    Command("node", "kill", "stop a node", "aprhlT", "node_kill", "<node id>", True),
    Command("node", "list", "list the nodes", "aprhT", "node_list", nodes=True, json=True),
    Command("node", "info", "show the space on each node", "aprhT", "node_info", nodes=True, json=True),
    Command("node", "recovery", "show or throttle recovery", "aphPrT", "node_recovery",
            "[<max> <interval>]", True, False, _RECOVERY, True),
    Command("node", "md", "look at or change the disks", "aprAfhT", "node_md", "[disks]", False, True, _MD, True),
    Command("node", "scrub", "look for corrupt objects and repair them", "aprARhT", "node_scrub",
            "", False, False, _SCRUB, True),
    Command("node", "stat", "show the counters of a node", "aprwhT", "node_stat", json=True),
    Command("node", "log", "look at or change the log level", "aphT", "node_log", "", False, True, _LOG, True),
    Command("node", "vnodes", "change the number of virtual nodes", "aph", "node_vnodes",
            "<num of vnodes>", False, True,
            (Nested("set", "change the number of virtual nodes", True, takes=1),)),
    Command("node", "format", "write the store format of a node", "aphT", "node_format",
            "<directory of sheep> <a name of store format>", False, True),
    Command("cluster", "info", "show the cluster and its epochs", "aprhvTd", "cluster_info", nodes=True, json=True),
    Command("cluster", "format", "make a new, empty cluster", "bcltaphzTVRfF", "cluster_format", nodes=True,
            long=(REDUNDANCY,)),
    Command("cluster", "shutdown", "stop all nodes", "aphT", "cluster_admin"),
    Command("cluster", "snapshot", "save and load the cluster", "aphTm", "cluster_snapshot",
            "<tag|idx> <path> [vdi1] [vdi2] ...", False, True, _SNAPSHOT, True),
    Command("cluster", "recover", "control recovery", "afphT", "cluster_admin", "", False, True, _RECOVER),
    Command("cluster", "reweight", "measure all disks again", "aphT", "cluster_admin"),
    Command("cluster", "check", "check and repair all vdis", "aphT", "cluster_check", nodes=True,
            long=(DRY_RUN,)),
    Command("cluster", "alter-copy", "change the default number of copies", "aphTcf", "cluster_alter_copy", nodes=True),
    Command("cluster", "health", "say what is wrong and what to do; exit code 0, 1 degraded, 2 broken", "aprhvTw",
            "cluster_health", nodes=True, json=True),
    Command("cluster", "schedule", "let the cluster run a command of dog again and again; or list what is scheduled",
            "aprhvT", "schedules", "<name|list|remove> ...", False, True, json=True, long=EVERY),
    Command("cluster", "jobs", "show the long work that is under way, and how far it is", "aprhTw", "cluster_jobs",
            nodes=True, json=True),
    Command("cluster", "driver", "show what keeps the cluster together", "aprhT", "cluster_driver",
             nested=(Nested("status", "show its state; also without this word"),), json=True),
    Command("cluster", "certificate", "make, renew and show certificates for TLS", "h", "cluster_certificate",
            "[<file> [<vdiname> ...]]", False, False, _CERTIFICATE, True, long=(
                Option("", "authority", "file", "the authority that signs (authority.pem, where sheep init puts it)"),
                Option("", "days", "number", "how long it is valid (365)"),
                Option("", "name", "text", "whom it is for, as logs show it"),
                Option("", "host", "names", "names and addresses for NBD clients, with commas between them"),
            )),
    Command("cluster", "revoke", "refuse certificates from now on, and end their connections", "afphT",
            "cluster_revoke", "[<file> ...]", True, json=True, long=(
                Option("", "name", "text", "every certificate of a client or administrator with this name"),
                Option("", "host", "address", "those of a host that is retired, lost or stolen"),
            )),
    Command("cluster", "rotate", "replace a secret of the cluster while it runs", "aphT", "cluster_rotate",
            "", True, True, (
                Nested("authority", "the authority, and the certificates of all sheep"),
                Nested("secret", "the secret of the Raft cluster driver"),
            ), long=(
                Option("", "authority", "file", "where it is kept (authority.pem, where sheep init puts it)"),
                Option("", "prepare", "", "only let the sheep accept the new authority, to renew clients first"),
            )),
    Command("cluster", "local-access", "show or set how programs on a sheep's own host reach it", "aphT",
            "cluster_local_access", "", True, False, (
                Nested("socket", "by Unix sockets or with a certificate"),
                Nested("loopback", "also by TCP without a certificate, whoever they are"),
            ), long=(Option("", "group", "group", "its members may use the NBD socket"),)),
    Command("cluster", "add-voter", "give a vote to one more Raft server", "aphT", "cluster_voters",
            "<host:port>", False, True),
    Command("cluster", "replace-voter", "give the vote of a Raft server to another", "aphT", "cluster_voters",
            "<old host:port> <new host:port>", False, True),
    Command("backup", "run", "save volumes in a directory or s3://BUCKET/PREFIX: what changed since the last run",
            "aphT", "backup_run", "<place> [vdiname] ...", False, True, json=True, long=(
                LABEL, PASSPHRASE, ENDPOINT, *RETENTION,
                Option("", "read-all", "", "read also what has not changed, and store what is missing there"),
                Option("", "snapshots", "", "save the snapshots of each volume too"),
                Option("", "new-repository", "", "begin anew in an empty place that had backups of this cluster"),
                REPLACED,
            )),
    Command("backup", "list", "show which volumes have backups, or all backups of one", "rhT", "backup_list",
            "<place> [vdiname]", False, True, json=True, long=(OF_CLUSTER, PASSPHRASE, ENDPOINT)),
    Command("backup", "restore", "make volumes from backups; existing ones stay as they are", "aphT", "backup_restore",
            "<place> [vdiname] ...", False, True, long=(
                Option("", "at", "time", "as it was then, or the id of a backup"),
                Option("", "as", "vdiname", "give the volume this name"),
                Option("", "all", "", "every volume that has a backup"),
                Option("", "damaged-as-zeros", "", "restore what is left of a damaged backup"),
                Option("", "snapshots", "", "restore the snapshots that the backup has too"),
                OF_CLUSTER,
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "check", "see whether backups are complete, and what a damage costs", "aphT", "backup_check",
            "<place>", False, True, json=True, long=(
                Option("", "read-all", "", "read the content, too"),
                Option("", "remove-damaged", "", "remove files that are of no use any more"),
                Option("", "against-cluster", "", "compare the newest backups with their snapshots in the cluster"),
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "forget", "keep some backups of each period, and free what no other needs", "hT", "backup_forget",
            "<place> [vdiname] ...", False, True, long=(
                *RETENTION, Option("", "all", "", "forget all backups of the named volumes"), REPLACED, OF_CLUSTER,
                PASSPHRASE, ENDPOINT,
            )),
    Command("backup", "passphrase", "give encrypted backups another passphrase", "hT", "backup_passphrase",
            "<place>", False, True, long=(PASSPHRASE, NEW_PASSPHRASE, ENDPOINT)),
    Command("trace", "enable", "start a tracer", "aph", "trace", "<tracer>", False, True),
    Command("trace", "disable", "stop a tracer and fetch what it saw", "aph", "trace", "<tracer>", False, True),
    Command("trace", "status", "show the tracers", "aph", "trace"),
    Command("trace", "graph", "show what the function tracer saw", "aph", "trace", "", False, True,
            (Nested("cat", "print every call"), Nested("stat", "print the time per function"))),
    Command("nfs", "create", "export a vdi by NFS", "aph", "nfs", "<vdiname>", False, True),
    Command("nfs", "delete", "end the export of a vdi", "aph", "nfs", "<vdiname>", False, True),
    Command("http", "user", "say who may use the cluster over HTTP", "aprhT", "http_user", "<name>", False, True, _USER,
            True, long=HTTP_USER),
    Command("upgrade", "inode-convert", "convert an inode object", "ohT", "upgrade",
            "<old file> <new file>", False, True),
    Command("upgrade", "epoch-convert", "convert an epoch file", "ohT", "upgrade",
            "<old file> <new file>", False, True),
    Command("upgrade", "config-convert", "convert a config file", "hT", "upgrade",
            "<old file> <new file>", False, True),
    Command("upgrade", "object-location", "show the first holder of an object", "hT", "upgrade",
            "<epoch file> <oid>", False, True),
    Command("upgrade", "store-convert", "move the objects of a stopped sheep to another store", "hT", "upgrade",
            "<path> <plain|tree>", False, True),
    Command("benchmark", "io", "measure writes to a vdi", "aprhTfwtn", "benchmark", "<vdiname>", True, True),
    Command("plugin", "list", "list the installed plugins", "rh", "plugin", json=True),
    Command("plugin", "file", "print a file that a plugin brings, such as alert rules; without <file>, list them", "h",
            "plugin_file", "<plugin> [file]", False, True),
    Command("plugin", "new", "begin a plugin of your own: a small project that works", "h", "plugin_new",
            "<cluster|store|redundancy|transport|frontend|observer> <name> [directory]", False, True),
)  # fmt: skip

# Commands of one word; what follows it is their argument.
SINGLE: tuple[Command, ...] = (
    Command("mount", "", "show the volumes of the cluster as files in a directory", "apofkh", "mount",
            "<directory>", False, True, long=(Option("", "read-only", "", "nothing can be changed there"),)),
    Command("umount", "", "take the volumes out of the directory again", "lh", "umount", "<directory>", False, True),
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
