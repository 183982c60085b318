"""Damages files of one node, alone or in groups, while a guest checks every byte. For ``test_damaged_files``."""

import os
import random
import re
import shutil
import signal
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

import cbor2

from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.daemon.repair.scrub.scrub import COMMAND, START, STATUS
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import is_data
from sheepdog.testing.processes.cluster import ClusterFailure, wait_until
from sheepdog.toolkit.filestore import io
from sheepdog.wire.extensions import SCRUB

MiB, BLOCK = 1 << 20, 4096
SIZE = 16 * MiB
WRITTEN = 128 * BLOCK  # at the start of each object; the rest stays zeros
WAIT_S = 120
DAMAGES = ("deleted", "empty", "cut short", "bit flipped", "older copy", "unreadable")
GROUP_DAMAGES = ("deleted", "empty", "zero-filled")
LOGS = ("obj/packs/log*", "strip_log*")
GROUPS = {
    "log of the disk": ("obj/packs/log*",),
    "log of erasure-coded writes": ("strip_log*",),
    "write logs and manifest": (*LOGS, "manifest", "copies/manifest"),
    "index": ("obj/packs/index.db*",),
    "checksums": ("obj/packs/*.sums",),
    "checksums and write logs": ("obj/packs/*.sums", "sums/state", *LOGS),
    "raft log": ("raft/*",),
    "metadata": ("metadata", "copies/metadata"),
    "epochs": ("epoch/*", "copies/epoch-*"),
    "recovery": ("recovery.*", "copies/recovery.state"),
    "identity and write logs": ("identity", "copies/identity", "manifest", "copies/manifest", *LOGS),
}
MOMENTS = ("running", "stopped", "killed", "shut down")


def files_of(directory):
    return sorted(path for path in directory.rglob("*") if not path.is_dir())


def kind_of(path, directory):
    """Files that differ only in a number, such as the packs or the epochs, are of one kind."""
    return re.sub(
        r"[g-v]{2}/[g-v_]{16,}|[g-v_.]{18,}|[0-9a-f]{8}|(?<=damaged-)\d+", "N", str(path.relative_to(directory))
    )


def copy_sparse(source, target):
    return not subprocess.run(["cp", "--sparse=always", source, target], capture_output=True, check=False).returncode


def written_blocks(path):
    """The offsets of the blocks that are not all zeros, each with its length without the zeros at its end."""
    found = []
    with open(path, "rb") as file:
        for begin, length in io.extents(str(path)):
            data = os.pread(file.fileno(), length, begin)
            blocks = ((begin + at, len(data[at : at + BLOCK].rstrip(b"\0"))) for at in range(0, length, BLOCK))
            found += [block for block in blocks if block[1]]
    return found


def damage(path, how, older, chance):
    """Returns what it has done; nothing if this damage would not change the file."""
    regular = path.exists() and stat.S_ISREG(path.stat().st_mode)
    if how == "older copy":
        different = [one for one in older if not regular or subprocess.run(["cmp", "-s", one, path]).returncode]
        if not different:
            return ""
        source, in_place = chance.choice(different), chance.random() < 0.5
        copy_sparse(source, path if in_place else f"{path}.restored")
        if not in_place:
            os.rename(f"{path}.restored", path)
        return f"{source.parent.name} copy, {'in place' if in_place else 'by a rename'}"
    if how in ("deleted", "unreadable"):
        if not os.path.lexists(path):
            return ""
        path.unlink()
        while how == "unreadable" and not path.is_dir():
            try:
                path.mkdir()  # root can read a file whatever its mode is
            except FileExistsError:  # a running node has written the file again
                path.unlink()
        return how
    if not regular or not path.stat().st_size:
        return ""
    if how == "zero-filled":
        size = path.stat().st_size
        os.truncate(path, 0)
        os.truncate(path, size)
        return how
    begin, length = chance.choice(written_blocks(path) or [(0, 1)])
    at = 0 if how == "empty" else begin + chance.randrange(length)
    with open(path, "r+b") as file:
        if how == "bit flipped":
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << chance.randrange(8)]), at)
        else:
            file.truncate(at)
    return f"at byte {at}"


class Scene:
    """A cluster with a volume and its snapshot, whose content is known."""

    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.chance = random.Random(seed)
        self.redundant = cluster.redundancy != "1"
        self.victim = self.chance.choice(cluster.sheep)
        self.lost = False  # with one replica: the guest has had an error
        self.accepted_loss = False  # with one replica: the operator has accepted that writes may be missing
        self._copies = cluster.base / "older"
        self._snapshots = 0
        self._begin()

    def _begin(self):
        self.cluster.format("-f")
        self.cluster.wait_recovered()
        self.models = {"disk": bytearray(SIZE)}
        with self.management() as client:
            client.create_volume("disk", SIZE)
            client.create_volume("cached", 4 * MiB, write_back=True, redundancy=str(self.cluster.shards))
        with self.nbd(self.victim, "cached") as guest:  # for the file of write intents
            for _ in range(3):
                guest.write(0, b"cached")
                guest.flush()
        self.lost = self.accepted_loss = False
        self.work()
        self.scrub()
        self.restart("stopped")  # empties the log, and the next shards go to a new pack
        self.work()
        for path in files_of(self.victim.directory):
            self._keep(path, "first")

    def management(self):
        return Client([sheep.address for sheep in self.cluster.live])

    def nbd(self, sheep, export):
        guest = NbdClient.connect(f"{sheep.host}:{sheep.nbd_port}", timeout_s=WAIT_S)
        try:
            guest.go(export)
        except BaseException:
            guest.close()
            raise
        return guest

    # ---- the guest

    def work(self):
        self.snapshot()
        self.write()

    def snapshot(self):
        """Replaces the snapshot, and changes a setting."""
        self._snapshots += 1
        with self.management() as client:
            for name in [name for name in self.models if name != "disk"]:
                client.wait(client.delete_snapshot(("disk", name.partition("@")[2])))
                del self.models[name]
            client.take_snapshot("disk", f"s{self._snapshots}")
            client.set_labels("disk", {"round": str(self._snapshots)})
        self.models[f"disk@s{self._snapshots}"] = bytes(self.models["disk"])

    def write(self):
        """In every way that the store distinguishes."""
        chance, model = self.chance, self.models["disk"]
        with self.nbd(chance.choice(self.cluster.live), "disk") as guest:
            for length in chance.sample([512, BLOCK, BLOCK, BLOCK, 4 * BLOCK, 32 * BLOCK, 64 * BLOCK] * 2, 14):
                at = chance.randrange(4) * 4 * MiB + chance.randrange(0, 64 * BLOCK, min(length, BLOCK))
                zeros = chance.random() < 0.1
                model[at : at + length] = bytes(length) if zeros else chance.randbytes(length)
                if zeros:
                    guest.write_zeroes(at, length)
                else:
                    guest.write(at, model[at : at + length])

    def read(self):
        """Through every node. With one replica an error is allowed, but never a wrong byte."""
        for sheep in self.cluster.live:
            for name, model in self.models.items():
                with self._allowing_errors(), self.nbd(sheep, name) as guest:
                    for at in range(0, SIZE, 4 * MiB):
                        with self._allowing_errors():
                            same = guest.read(at, WRITTEN + BLOCK) == model[at : at + WRITTEN + BLOCK]
                            assert same, f"wrong bytes in the object at {at} of {name}, through node {sheep.index}"

    def _allowing_errors(self):
        scene = self

        class Allowing(suppress):
            def __exit__(self, kind, *rest):
                scene.lost = scene.lost or kind is not None
                return super().__exit__(kind, *rest)

        return Allowing() if self.redundant else Allowing(NbdError, SheepdogError)

    # ---- the operator

    def health(self):
        with suppress(SheepdogError, OSError), self.management() as client:
            return client.health()
        return None

    def _scrub(self, sheep, command):
        with self.cluster.connect(sheep.index, timeout_s=WAIT_S) as connection:
            answer = connection.request(SCRUB, variant=COMMAND.pack(command, 1000), data_length=MiB)
        return cbor2.loads(bytes(answer.body))

    def scrub(self):
        """A whole pass on the victim, which finds what no read has met."""
        before = self.victim.log_bytes()
        self._scrub(self.victim, START)
        self._wait(lambda: b"scrub: done" in self.victim.log_since(before), "the scrub")
        self._wait(lambda: not self._scrub(self.victim, STATUS)["repairing"], "the repairs of the scrub")

    def _wait(self, condition, what):
        def holds():
            assert self.victim.running, f"the node has ended:\n{self.victim.log_tail()}"
            return condition()

        try:
            wait_until(holds, what, timeout_s=WAIT_S)
        except ClusterFailure as error:
            raise AssertionError(f"{error}; {self.health()}\n{self.victim.log_tail()}") from None

    def wait_whole(self):
        """Healthy, and every object is on the disks of all its nodes."""

        def whole():
            if (health := self.health()) is None or health.state != "healthy":
                return False
            oids = [oid for (oid, _), nodes in self.cluster.census().items() for _ in nodes if is_data(oid)]
            return all(oids.count(oid) == self.cluster.shards for oid in oids)

        self._wait(whole, "full redundancy")

    def end(self, moment):
        if moment == "shut down":
            self.cluster.dog("cluster", "shutdown")
            for sheep in self.cluster.sheep:
                sheep.end(signal.SIGCONT)
        elif moment == "all killed":
            for step in (self.cluster.pause, self.cluster.kill):
                for sheep in self.cluster.sheep:
                    step(sheep.index)
        else:
            self.victim.end(signal.SIGKILL if moment == "killed" else signal.SIGTERM)

    def start(self):
        """Starts the nodes that are down. If the victim refuses, it must say what to do, and that must help."""
        for _ in range(2):
            before = self.victim.log_bytes()
            for sheep in self.cluster.sheep:
                if not sheep.running:
                    self.cluster.restart(sheep.index, wait=False)

            def serves(before=before):
                health = self.health() if b"(version " in self.victim.log_since(before) else None
                outside = ("waiting", "outside", "silent", "absent")
                return bool(health and health.serving and not any(one.about in outside for one in health.problems))

            try:
                wait_until(lambda: not self.victim.running or serves(), "the start", timeout_s=WAIT_S)
            except ClusterFailure as error:
                raise AssertionError(f"{error}; {self.health()}\n{self.victim.log_tail()}") from None
            if self.victim.running:
                with suppress(ClusterFailure):
                    self.cluster.wait_members(timeout_s=WAIT_S)
                    return
            self._follow_advice(self.victim.log_since(before).decode(errors="replace"))
        raise AssertionError(f"the node does not start:\n{self.victim.log_tail()}")

    def _follow_advice(self, log):
        if found := re.search(r"(?:To use it anyway|where no other host has them): touch (\S+?)\.?\s", log):
            Path(found[1]).touch()
        elif found := re.search(r"To use them anyway: touch (\S+)", log):
            assert not self.redundant, f"other hosts have the writes:\n{log[-3000:]}"
            Path(found[1]).touch()
            self.lost = self.accepted_loss = True
        elif found := re.search(r"with an empty log: (rm -rf \S+ \S+)", log):
            subprocess.run(found[1].split(), check=True)
        else:
            raise AssertionError(f"the node has ended without advice:\n{log[-3000:]}")
        print(f"    followed the advice {found[0]!r}")

    def restart(self, moment):
        self.end(moment)
        self.start()

    # ---- one round

    def _keep(self, path, age):
        target = self._copies / age / str(path.relative_to(self.victim.directory)).replace("/", "-")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)
        if path.is_file():
            copy_sparse(path, target)

    def _older(self, path):
        name = str(path.relative_to(self.victim.directory)).replace("/", "-")
        return [one for one in (self._copies / "first" / name, self._copies / "recent" / name) if one.exists()]

    def kinds(self):
        """Of the files that the node has now."""
        return sorted({kind_of(path, self.victim.directory) for path in files_of(self.victim.directory)})

    def _files(self, kind):
        return [path for path in files_of(self.victim.directory) if kind_of(path, self.victim.directory) == kind]

    def round(self, kind, how, moment):
        """Damages one file of that kind, and checks the guest's data and the cluster's return to full redundancy."""
        chance, directory = self.chance, self.victim.directory
        earlier = self._files(kind)
        if how not in ("deleted", "unreadable") and kind.endswith(("sock", "lock")):
            return  # they have no content
        for path in earlier if how == "older copy" else ():
            self._keep(path, "recent")
        self.work()
        if moment != "running":
            self.end(moment)
        candidates = (earlier if how == "older copy" else self._files(kind))[-4:]  # older epochs matter less
        done = ""
        while candidates and not done:
            path = candidates.pop(chance.randrange(len(candidates)))
            try:
                done = damage(path, how, self._older(path), chance)
            except FileNotFoundError:
                if moment != "running":  # only a running node can have removed the file
                    raise
        print(f"{path.relative_to(directory) if done else kind}, {how}, {moment}: {done or 'does not apply'}")
        if moment != "running":
            self.start()
        if not done:
            return
        self.check()
        if moment == "running" and not self.lost:  # most files are read only at the start
            self.restart(chance.choice(("stopped", "killed")))
            self.check()
        for left in [path] if path.is_dir() else ():
            shutil.rmtree(left)  # the node has not needed this file
        if self.lost:
            self._begin()

    def group_round(self, group, how, moment):
        """As ``round``, for all files of one of the ``GROUPS`` at once."""
        self.work()
        self.end(moment)
        paths = [path for pattern in GROUPS[group] for path in self.victim.directory.glob(pattern)]
        print(f"{group}, {how}, {moment}: {[path.name for path in paths if damage(path, how, (), self.chance)]}")
        self.start()
        self.check()

    def start_without_access(self, name):
        """The stopped victim may not open that file. Returns what it says, after it has ended."""
        path = self.victim.directory / name
        mode = path.stat().st_mode
        unprivileged = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search", "--inh-caps", "-all"]
        path.chmod(0)
        try:
            command = [*(unprivileged if os.geteuid() == 0 else ()), *self.victim.process.args]
            ended = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        finally:
            path.chmod(mode)
        assert ended.returncode == 1, ended
        return ended.stdout + ended.stderr

    def flip_blocks(self, *, of_data):
        """One bit in every block of the victim's data objects, or of its inodes and ledgers."""
        places = {
            shard.place(block * BLOCK)
            for shard in self.cluster.packed(self.victim.index)
            for block, layer in enumerate(shard.layout.layers)
            if layer and is_data(shard.name.oid) == of_data
        }
        for path, at in places:
            with open(path, "r+b") as file:
                os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1]), at)

    def check(self):
        if self.accepted_loss:
            return  # the volumes may have older data now
        self.read()
        if not self.lost:
            with self._allowing_errors():
                self.write()
        self.scrub()
        if self.lost:
            self._wait(lambda: self.health().state != "healthy", "health to show the loss")
        elif self.redundant:
            self.wait_whole()
            self.read()
        else:
            self.read()
            self.cluster.wait_recovered()
            self.lost = self.lost or any(one.about == "damaged" for one in self.health().problems)
