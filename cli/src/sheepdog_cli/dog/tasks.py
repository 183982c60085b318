"""Our commands by task, each with its examples. ``dog --help`` lists them in this order.

This module imports no command, so that the overview is fast. A command of a third party has its example as Typer's
``epilog`` instead.
"""

from sheepdog_cli.help_text import fill

# A task's heading -> the words of a command -> the rest of each example.
TASKS: dict[str, dict[str, tuple[str, ...]]] = {
    "Everyday commands": {
        "status": ("-w",),
        "top": ("--sort latency",),
        "vdi list": ("--label team=db",),
        "vdi info": ("web01",),
        "vdi create": ("web01 20G", "-c 4:2 --label team=db archive 2T"),
        "vdi import": ("debian.qcow2 web01",),
        "vdi export": ("-s monday web01 web01.img.zst",),
        "vdi snapshot": ("-s monday web01",),
        "vdi clone": ("-s monday web01 web02",),
        "vdi rollback": ("-s monday web01",),
        "vdi resize": ("web01 +10G",),
        "vdi delete": ("web02", "-s monday web01"),
    },
    "Manage volumes": {
        "vdi rename": ("web01 www",),
        "vdi label": ("web01 team=web",),
        "vdi limit": ("--iops 2000 --bandwidth 100M web01",),
        "vdi cache": ("web01 write-back",),
        "vdi move": ("web01 --class ssd", "archive --copies 4:2"),
        "vdi flatten": ("web02",),
        "vdi trash": ("keep 7d", "restore web01"),
        "vdi key": ("add web01 --passphrase-file old.key --new-passphrase-file new.key",),
        "vdi tree": ("",),
        "vdi read": ("web01 0 1M > head.raw",),
        "vdi write": ("web01 < disk.raw",),
    },
    "Connect clients": {
        "vdi drive": ("web01", "web01 --libvirt vda"),
        "vm wrapper": ("> /usr/local/bin/qemu-reconnect",),
        "vdi attach": ("web01 10.0.0.1",),
        "vdi detach": ("web01 10.0.0.1",),
        "vdi unrestrict": ("web01",),
        "vdi attachments": ("web01",),
        "vm list": ("",),
        "vdi map": ("data",),
        "vdi unmap": ("data",),
        "vdi mapped": ("--json",),
        "nvme target": ("data",),
        "nvme secret": ("set nqn.2014-08.org.example:host1 --secret-file host1.key",),
        "mount": ("/mnt/sheepdog",),
        "umount": ("/mnt/sheepdog",),
        "http user": ("add alice",),
    },
    "Back up and restore": {
        "backup run": ("/mnt/backups --daily 30",),
        "backup list": ("/mnt/backups web01",),
        "backup restore": ("/mnt/backups web01 --as web01-old", "/mnt/backups --all --snapshots"),
        "backup check": ("/mnt/backups --read-all",),
        "backup forget": ("/mnt/backups --daily 7 --weekly 8",),
        "backup passphrase": ("/mnt/backups --passphrase-file old.key --new-passphrase-file new.key",),
        "cluster settings": ("save /mnt/records/settings.json", "restore /mnt/records/settings.json --dry-run"),
        "vdi schedule": ("web01 --hourly 24 --daily 30", "list"),
        "cluster schedule": ("offsite 'backup run /mnt/backups --daily 30' --every day --at 03:00", "list"),
        "vdi mirror": ("run web01 --to 10.1.0.1 --to-certificate site2.pem",),
        "vdi diff": ("-F monday -s tuesday web01",),
    },
    "Watch the cluster": {
        "cluster health": ("-w",),
        "cluster df": ("--class ssd",),
        "cluster census": ("--all",),
        "cluster jobs": ("--all",),
        "node states": ("",),
        "node list": ("--json",),
        "cluster driver": ("-a 10.0.0.2",),
        "cluster report": ("report.tar.gz",),
        "notify add": ("'mailto://mail.example.org?from=dog@example.org&to=ops@example.org'", "--name chat < chat.url"),
        "notify list": ("",),
        "notify test": ("",),
        "notify remove": ("chat",),
    },
    "Maintain hosts and disks": {
        "node maintenance": ("10.0.0.3 on --for 2h",),
        "cluster degraded-writes": ("on",),
        "cluster sick-hosts": ("--aside 10.0.0.3",),
        "node drain": ("10.0.0.3", "10.0.0.2 --disk /disk2"),
        "node remove": ("10.0.0.3",),
        "node md": ("info --all", "plug /disk3", "replace /dev/sdb /dev/sdc", "grow"),
        "node recovery": ("set-throttle 50 1000",),
        "node log": ("level set debug",),
        "cluster balance": ("--dry-run",),
        "cluster add-voter": ("10.0.0.5:7100",),
        "cluster replace-voter": ("10.0.0.3:7100 10.0.0.4:7100",),
        "cluster versions": ("",),
        "cluster finish-upgrade": ("",),
        "cluster thin": ("convert --dry-run",),
        "cluster shutdown": ("",),
    },
    "Control access": {
        "token create": ("team-web --prefix web- --quota 2T --expires 90d",),
        "token list": ("",),
        "token revoke": ("team-web",),
        "cluster certificate": ("administrator admin.pem --name alice", "client web.pem web01 web02"),
        "cluster revoke": ("--name alice",),
        "cluster rotate": ("secret",),
        "cluster local-access": ("socket --group sheepdog-nbd",),
    },
    "Check and repair": {
        "vdi check": ("--dry-run web01",),
        "cluster check": ("--dry-run",),
        "node scrub": ("start --all",),
        "cluster recover": ("enable",),
        "cluster restore-quorum": ("--dry-run",),
        "store check": ("/var/lib/sheepdog",),
        "store list": ("/mnt/host1 /mnt/host2",),
        "store export": ("web01 web01.raw /mnt/host1 /mnt/host2",),
    },
    "Plugins": {
        "plugin list": ("",),
        "plugin file": ("metrics alerts.yml > sheepdog.yml",),
        "plugin new": ("command report",),
        "plugin forget": ("mymodule",),
    },
    "Classic commands": {
        "cluster info": ("-v",),
        "cluster format": ("-c 3 --thin",),
        "cluster alter-copy": ("-c 2",),
        "cluster reweight": ("",),
        "cluster snapshot": ("save nightly /srv/saved",),
        "node info": ("",),
        "node stat": ("-w",),
        "node kill": ("2",),
        "node vnodes": ("set 256",),
        "node format": ("/var/lib/sheepdog plain",),
        "vdi alter-copy": ("-c 2 web01",),
        "vdi backup": ("-F monday -s tuesday web01 > web01.diff",),
        "vdi restore": ("-s monday web01 < web01.diff",),
        "vdi lock": ("list", "unlock web01"),
        "vdi setattr": ("web01 owner alice",),
        "vdi getattr": ("web01 owner",),
        "vdi object": ("location -i 0 web01",),
        "vdi track": ("-i 0 web01",),
        "vdi graph": ("> volumes.dot",),
        "benchmark io": ("-t 1000 scratch",),
        "trace enable": ("graph",),
        "trace disable": ("graph",),
        "trace status": ("",),
        "trace graph": ("stat",),
        "nfs create": ("share",),
        "nfs delete": ("share",),
        "upgrade inode-convert": ("-o v0.8 old.inode new.inode",),
        "upgrade epoch-convert": ("-o v0.8 old.epoch new.epoch",),
        "upgrade config-convert": ("old.config new.config",),
        "upgrade object-location": ("/var/lib/sheepdog/epoch/00000001 807c2b2500000000",),
        "upgrade store-convert": ("/var/lib/sheepdog tree",),
    },
}

COLUMN = 24
OF_THIRD_PARTIES = "Plugins"
"""The task that also lists the commands of other plugins."""


def row(left: str, right: str) -> str:
    """A line of a list of commands or options."""
    return f"  {left:<{COLUMN}}{right}"


def wrapped_row(left: str, right: str) -> str:
    """As ``row``, in as many lines as the width of the help needs. A long left side has a line to itself."""
    indent = " " * (2 + COLUMN)
    if len(left) < COLUMN:
        return fill(right.split(), row(left, ""), indent)
    return f"  {left}\n{fill(right.split(), indent, indent)}"


def examples(title: str) -> list[str]:
    """The whole command lines; none for a command of a third party."""
    return [f"dog {title} {rest}".rstrip() for commands in TASKS.values() for rest in commands.get(title, ())]
