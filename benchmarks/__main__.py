"""Measures Sheepdog and prints the Markdown tables of docs/performance.md. See docs/internals/benchmarks.md.

All subcommands except 'classic' and 's3' need root, most also fio. Data goes to $TMPDIR, progress to standard error.
"""

from __future__ import annotations

import argparse
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from . import (
    ageing,
    census,
    ceph,
    disruptions,
    events,
    full_node,
    main_table,
    many_volumes,
    nvme,
    recovery,
    space,
)
from .classic import classic_cluster
from .fio import Volume
from .product import Sheepdog
from .programs import BenchmarkError, Checkout, hosts, system_disk, unmount
from .rows import (
    CLASSIC_ROWS,
    FIO_ROWS,
    NVME_ROWS,
    S3_ROWS,
    MiB,
    Plan,
    Row,
    markdown,
    relative,
    side_by_side,
    take_turns,
)
from .s3 import s3_bucket
from .sites import parse_systems, remove_sites

MAIN_DEFAULTS = {"systems": "disk,ceph", "wide_size": main_table.WIDE_MIB, "keep": None, "no_restart": False}
AGEING_OPTIONS = {
    "nights": "each with a backup, two mirror runs, a clone and a deleted snapshot of a busy volume",
    "snapshots": "that the idle volumes take and delete together",
    "volumes": "that are idle",
    "reboots": "of a host",
    "disks": "that are replaced",
}
CODED = ["-c", "2:1"]
DISRUPTED = (
    ("4 hosts", 4, 1, 1, ()),
    ("4 hosts, 8 times the size", 4, 1, 8, ()),
    ("3 hosts", 3, 0, 1, ()),
    ("4 hosts, 2:2", 4, 0, 1, ("-c", "2:2")),
)
"""The name of each cluster, its members, its spare hosts, and the relative size and the options of its volume."""
VOLUME_OPTIONS = {
    "encrypted volume": ["--encrypted"],
    "erasure code 2:1": CODED,
    "write-back volume": ["--write-back"],
}


@dataclass
class Bench:
    """One run of a subcommand. ``stack`` stops its clusters and removes their files."""

    stack: ExitStack
    plan: Plan
    size_bytes: int
    arguments: argparse.Namespace

    @property
    def checkouts(self) -> list[Path]:
        return list(self.arguments.checkouts)

    def directory(self) -> Path:
        return Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))

    def sheepdog(self, checkout: Checkout, *init_options: str, host_count: int = 3, spare: int = 0) -> Sheepdog:
        directory = self.directory()  # first, so that it is removed after the hosts
        return Sheepdog(self.stack.enter_context(hosts(host_count)), directory, checkout, init_options, spare)

    def named_checkouts(self) -> dict[str, Checkout]:
        checkouts = [Checkout(path) for path in self.checkouts] or [Checkout()]
        return {one.name + " (again)" * (index > 0 and one.name == checkouts[0].name): one
                for index, one in enumerate(checkouts)}  # fmt: skip

    def main(self) -> dict[str, str]:
        """the main table: a separate data disk, full objects and a restart, beside Ceph RBD or other releases"""
        arguments = self.arguments
        kinds, top = parse_systems(arguments.systems), arguments.keep
        if top is None:
            top = Path(tempfile.mkdtemp(prefix="bench-"))
            self.stack.callback(remove_sites, top)
        else:
            self.stack.callback(print, f"to remove the clusters: python -m benchmarks remove {top}", file=sys.stderr)
        setup = main_table.Setup(top, kinds, self.size_bytes, arguments.wide_size * MiB, not arguments.no_restart)
        return main_table.measure(setup, self.plan)

    def erasure(self) -> str:
        """a 2:1 volume beside an erasure-coded pool of Ceph, or for the named checkouts"""
        if self.checkouts:
            return side_by_side(take_turns(self.of_checkouts(options=CODED), self.plan))
        ceph.check_installed()
        directory = self.directory()
        theirs = ceph.Ceph(self.stack.enter_context(hosts(3)), directory, self.size_bytes)
        volumes = {
            "Sheepdog": Volume(self.sheepdog(Checkout()), "bench", self.size_bytes, CODED),
            "Ceph": Volume(theirs, "bench", self.size_bytes, theirs.add_coded_pool()),
        }
        return side_by_side(take_turns(volumes, self.plan))

    def of_checkouts(self, host_count: int = 3, options: Sequence[str] = ()) -> dict[str, Volume]:
        return {
            name: Volume(self.sheepdog(one, host_count=host_count), "bench", self.size_bytes, options)
            for name, one in self.named_checkouts().items()
        }

    def clones(self) -> str:
        """writes to a new clone on more hosts than replicas, also for two checkouts"""
        return side_by_side(take_turns(self.of_checkouts(host_count=6), self.plan))

    def options(self) -> str:
        """options of the cluster and of volumes, relative to the defaults"""
        cluster = self.sheepdog(Checkout())
        volumes = {
            "default": Volume(cluster, "bench", self.size_bytes),
            "no TLS": Volume(self.sheepdog(Checkout(), "--no-tls"), "bench", self.size_bytes),
        }
        for number, (name, options) in enumerate(VOLUME_OPTIONS.items()):
            volumes[name] = Volume(cluster, f"bench{number}", self.size_bytes, options)
        return relative(take_turns(volumes, self.plan))

    def nvme(self) -> str:
        """NVMe over TCP, relative to NBD"""
        cluster = self.sheepdog(Checkout(), "--nvme", str(nvme.PORT))
        return relative(take_turns(self.stack.enter_context(nvme.loads(cluster, self.size_bytes)), self.plan))

    def recovery(self) -> str:
        """the rebuild after a host failure, with and without a guest"""
        cluster = self.sheepdog(Checkout(), host_count=recovery.HOSTS)
        return recovery.measure_recovery(cluster, self.size_bytes, self.plan.seconds)

    def shards(self) -> str:
        """the traffic for rebuilding an erasure-coded volume with many snapshots"""
        return recovery.measure_shards(self.sheepdog(Checkout(), host_count=recovery.HOSTS - 1), self.size_bytes)

    def disruptions(self) -> str:
        """a guest's rate during a reboot, a rebuild, a join, a slow disk and packet loss; the reboot also in Ceph"""
        ceph.check_installed()
        lines, size, seconds = [], self.size_bytes, self.plan.seconds
        for name, count, spare, scale, options in DISRUPTED:
            cluster = self.sheepdog(Checkout(), host_count=count + spare, spare=spare)
            lines += disruptions.of_sheepdog(cluster, scale * size, seconds, options).lines(name)
            cluster.stop()
        directory = self.directory()
        theirs = ceph.Ceph(self.stack.enter_context(hosts(4)), directory, size)
        lines += disruptions.of_ceph(theirs, size, seconds).lines("Ceph, 4 hosts")
        return markdown(["cluster", "event", "guest's rate", "seconds"], lines, 2)

    def snapshots(self) -> str:
        """reads of a volume with 100 snapshots, relative to one without any"""
        cluster = self.sheepdog(Checkout())
        flat, layered = (Volume(cluster, name, self.size_bytes) for name in ("flat", "layered"))
        space.add_snapshots(cluster, layered)
        return relative(take_turns({"default": flat, f"{space.SNAPSHOTS} snapshots": layered}, self.plan))

    def space(self) -> str:
        """the disk space and the resync traffic of scattered writes"""
        return space.measure_space(self.sheepdog(Checkout()), self.size_bytes, self.directory())

    def memory(self) -> str:
        """the resident size of a sheep as the number of its objects grows"""
        return space.measure_memory(self.sheepdog(Checkout()), self.size_bytes)

    def census(self) -> str:
        """the duration of a census, and the CPU of idle nodes, as the number of objects grows"""
        return census.measure(self.sheepdog(Checkout()), self.size_bytes)

    def events(self) -> str:
        """a restart, a join and a deletion on hosts with many objects"""
        return events.measure(self.sheepdog(Checkout(), host_count=events.HOSTS, spare=1), self.size_bytes)

    def node(self) -> str:
        """the memory and the start of one node with very many full objects"""
        directory = self.directory()
        self.stack.callback(unmount, directory)
        network = self.stack.enter_context(hosts(full_node.HOSTS))
        cluster = Sheepdog(network, directory, Checkout(), spare=1, system=system_disk(directory))
        return full_node.measure(cluster, self.size_bytes, self.plan.seconds)

    def volumes(self) -> str:
        """commands among many volumes and snapshots; each volume has 1 MiB of the size"""
        return many_volumes.measure(self.sheepdog(Checkout()), self.size_bytes // MiB)

    def ageing(self) -> str:
        """a cluster after many snapshots, backups, clones, reboots and replacements, beside its first day"""
        age = ageing.Age(**{name: getattr(self.arguments, name) for name in AGEING_OPTIONS})
        return ageing.measure(self.stack, self.directory(), age)

    def classic(self) -> str:
        """sheep -n with the classic protocol and cached data, also for two checkouts"""
        clusters = {
            name: self.stack.enter_context(classic_cluster(self.directory(), checkout, self.size_bytes))
            for name, checkout in self.named_checkouts().items()
        }
        return side_by_side(take_turns(clusters, self.plan))

    def s3(self) -> str:
        """small S3 objects, also for two checkouts"""
        buckets = {
            name: self.stack.enter_context(s3_bucket(self.directory(), checkout))
            for name, checkout in self.named_checkouts().items()
        }
        return side_by_side(take_turns(buckets, self.plan))


@dataclass(frozen=True)
class Subcommand:
    """A measurement and its defaults, which are those of the published tables. Several tables come by their names."""

    measure: Callable[[Bench], str | dict[str, str]]
    rows: Sequence[Row]
    size_mib: int
    seconds: float = 2
    default_rows: str | None = None
    takes_checkouts: bool = False
    rounds: int = 3


SUBCOMMANDS = {
    "main": Subcommand(Bench.main, main_table.ROWS, 1024, 10, main_table.DEFAULT_ROWS, rounds=1),
    "erasure": Subcommand(
        Bench.erasure, FIO_ROWS, 512, default_rows="w1,w16,r1,r16,mix16,w1m,r1m", takes_checkouts=True
    ),
    "clones": Subcommand(Bench.clones, FIO_ROWS, 1024, default_rows="snap,clone", takes_checkouts=True),
    "options": Subcommand(Bench.options, FIO_ROWS, 512, 1, default_rows="w1,w16,r16,w1m,r1m"),
    "nvme": Subcommand(Bench.nvme, NVME_ROWS, 256, 1),
    "recovery": Subcommand(Bench.recovery, (), 1024),
    "shards": Subcommand(Bench.shards, (), 32),
    "disruptions": Subcommand(Bench.disruptions, (), 512, 10),
    "snapshots": Subcommand(Bench.snapshots, FIO_ROWS, 512, default_rows="r1,r16,r1m"),
    "space": Subcommand(Bench.space, (), 1024),
    "memory": Subcommand(Bench.memory, (), 400 * 1024),
    "census": Subcommand(Bench.census, (), 1000 * 1024),
    "events": Subcommand(Bench.events, (), 1024 * 1024),
    "node": Subcommand(Bench.node, (), 4096 * 1024, 60),
    "volumes": Subcommand(Bench.volumes, (), 5000),
    "ageing": Subcommand(Bench.ageing, (), 0),
    "classic": Subcommand(Bench.classic, CLASSIC_ROWS, 256, 1, takes_checkouts=True),
    "s3": Subcommand(Bench.s3, S3_ROWS, 0, 1, takes_checkouts=True),
}
PUBLISHED = ("main", "erasure", "options", "disruptions")


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if (value := kind(text)) <= 0:
            raise ValueError(text)
        return value

    return number


def add_main_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--systems",
        default=MAIN_DEFAULTS["systems"],
        help="some of disk (Sheepdog with --disk), plain (without it) and ceph; disk@PATH and plain@PATH run another "
        "checkout or directory of programs; the ratios divide the first by each other one (default: %(default)s)",
    )
    parser.add_argument(
        "--wide-size",
        type=positive(int),
        default=MAIN_DEFAULTS["wide_size"],
        metavar="MIB",
        help="of the wide volume, a multiple of 4 (default: %(default)s)",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIRECTORY",
        help="leave the clusters running there; the next such command restarts them and reuses their volumes",
    )
    parser.add_argument("--no-restart", action="store_true", help="use kept clusters as they run")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.set_defaults(rows=None, attach=None, checkouts=[], size=None, **MAIN_DEFAULTS)
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--rounds", type=positive(int), help="of each row (default: 3, and 1 for main)")
    common.add_argument("--seconds", type=positive(float), help="of each load")
    common.add_argument("--size", type=positive(int), metavar="MIB", help="of the volume, a multiple of 4")
    common.add_argument("--update", type=Path, metavar="PAGE", help="also replace the table in this Markdown file")
    subparsers = parser.add_subparsers(dest="name", required=True)
    for name, subcommand in SUBCOMMANDS.items():
        sub = subparsers.add_parser(name, parents=[common], help=subcommand.measure.__doc__)
        if name == "main":
            add_main_options(sub)
        for option, default in asdict(ageing.Age()).items() if name == "ageing" else ():
            text = f"{AGEING_OPTIONS[option]} (default: %(default)s)"
            sub.add_argument(f"--{option}", type=positive(int), default=default, metavar="COUNT", help=text)
        if subcommand.takes_checkouts:
            sub.add_argument("checkouts", nargs="*", type=Path, help="the changed source tree, then the baseline")
        if subcommand.rows:
            sub.add_argument("--rows", help="all, or some of " + ",".join(row.name for row in subcommand.rows))
            sub.add_argument(
                "--attach",
                metavar="COMMAND",
                help="a profiler to run for each server during each load; {pid}, {server} and {row} are replaced",
            )
    subparsers.add_parser("all", parents=[common], help=f"every published table: {', '.join(PUBLISHED)}")
    remove = subparsers.add_parser("remove", help="stop and delete the clusters that main --keep has left")
    remove.add_argument("directory", type=Path)
    arguments = parser.parse_args()
    if len(arguments.checkouts) > 2:
        parser.error("name at most two checkouts")
    if arguments.name == "ageing" and arguments.snapshots % arguments.volumes:
        parser.error("the number of snapshots must be a multiple of that of the volumes")
    if (arguments.size or 0) % 4 or arguments.wide_size % 4:
        parser.error("a size must be a multiple of 4")
    return arguments


def choose_rows(subcommand: Subcommand, names: str | None) -> list[Row]:
    known = {row.name: row for row in subcommand.rows}
    names = names or subcommand.default_rows
    try:
        return [known[name] for name in (names.split(",") if names and names != "all" else known)]
    except KeyError as error:
        raise BenchmarkError(f"there is no row {error}; choose from {','.join(known)}") from None


def update_page(page: Path, name: str, table: str) -> None:
    """Replaces the table that follows the comment ``<!-- benchmarks NAME -->``."""
    marker = f"<!-- benchmarks {name} -->\n\n"
    text, count = re.subn(rf"{marker}(\|.*\n)*", lambda _: marker + table, page.read_text())
    if not count:
        raise BenchmarkError(f"{page} has no line {marker.strip()} with an empty line after it")
    page.write_text(text)


def remove_kept(directory: Path) -> int:
    try:
        if remove_sites(directory):
            return 0
        raise BenchmarkError(f"{directory} has no kept cluster; name the directory of main --keep")
    except (BenchmarkError, OSError) as error:
        print(f"benchmarks remove: {error}", file=sys.stderr)
        return 1


def main() -> int:
    arguments = parse_arguments()
    if arguments.name == "remove":
        return remove_kept(arguments.directory)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters are stopped
    status = 0
    for name in PUBLISHED if arguments.name == "all" else [arguments.name]:
        subcommand = SUBCOMMANDS[name]
        try:
            rows = choose_rows(subcommand, arguments.rows)
            rounds, seconds = arguments.rounds or subcommand.rounds, arguments.seconds or subcommand.seconds
            plan = Plan(rows, rounds, seconds, arguments.attach)
            size_bytes = (arguments.size or subcommand.size_mib) * MiB
            with ExitStack() as stack:
                result = subcommand.measure(Bench(stack, plan, size_bytes, arguments))
            tables = {name: result} if isinstance(result, str) else result
            for title, table in tables.items():
                print(f"## {title}\n\n{table}", flush=True)
            for title, table in tables.items() if arguments.update else ():
                update_page(arguments.update, title, table)
        except (BenchmarkError, OSError) as error:
            print(f"benchmarks {name}: {error}", file=sys.stderr)
            status = 1
        except KeyboardInterrupt:
            return 130
    return status


if __name__ == "__main__":
    sys.exit(main())
