"""Records the stores that a release writes, and checks that the current programs open them.

    archives.py check  --sheep SHEEP --dog DOG [NAME...]        start each archive and compare everything
    archives.py record --sheep SHEEP --dog DOG --as VERSION NAME...   record scenes, once for a release

VERSION/NAME.tar.xz holds the directories of a small cluster as that release left them, and VERSION/NAME.json says what
its volumes must contain. The keys and passphrases in the archives were made for them and protect nothing else. Archives
stay in the repository for ever, so record only scenes whose format has changed.

The clusters run with the addresses and paths that they had, in namespaces of their own. That needs root; the exit code
is 77 without it. The script uses only Python and the programs under test, so it can drive any release. It prints a
line for each archive, and exits with 1 if one differs.
"""

import argparse
import hashlib
import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
PORT = 7600
PLACE = Path("/srv/released")  # part of what was stored: the placement on disks hashes the paths
MiB = 1024 * 1024

# name -> options of every sheep, words of `dog cluster format`, words of `dog vdi create`, how it ends
SCENES = {
    "plain-copies": {"format": ["-c", "3"], "create": [], "sheep": [], "end": "shutdown"},
    "plain-copies-killed": {"format": ["-c", "2"], "create": [], "sheep": [], "end": "kill"},
    "tree-strips-journal-killed": {
        "format": ["-c", "2:1", "-b", "tree"],
        "create": [],
        "sheep": ["-j", "size=64M"],
        "end": "kill",
    },
    "plain-strips-killed": {"format": ["-c", "2:1"], "create": [], "sheep": [], "end": "kill"},
    "two-disks": {"format": ["-c", "2"], "create": ["-z", "20"], "sheep": [], "end": "kill", "disks": 2},
    "disk-vnodes": {"format": ["-c", "2"], "create": [], "sheep": ["--disk-vnodes"], "end": "shutdown", "disks": 2},
    "raft": {"format": ["-c", "3"], "create": [], "sheep": [], "end": "kill", "driver": "raft"},
    "hyper": {"format": ["-c", "2"], "create": ["-y"], "sheep": [], "end": "shutdown", "snapshots": False},
    # with TLS, an encrypted and a renamed volume, labels, a limit, a schedule, backups and objects stored over HTTP
    "features-killed": {
        "format": ["-c", "3"],
        "create": [],
        "sheep": [],
        "end": "kill",
        "driver": "raft",
        "features": True,
    },
    "features-strips-killed": {
        "format": ["-c", "2:1", "-b", "tree"],
        "create": [],
        "sheep": [],
        "end": "kill",
        "features": True,
    },
    # "other" is the redundancy of one more volume. The write log takes replicas only in the base directory.
    "thin-copies-killed": {
        "format": ["-c", "3", "--thin"],
        "create": [],
        "sheep": [],
        "end": "kill",
        "driver": "raft",
        "other": "2:1",
    },
    "thin-strips-two-disks": {
        "format": ["-c", "2:1", "--thin"],
        "create": [],
        "sheep": [],
        "end": "shutdown",
        "driver": "raft",
        "disks": 2,
        "other": "3",
    },
}
WAITS_FOR_FORMAT = 0x16  # the result code
OBJECTS = {"small": 1024, "large": 5 * MiB}


def block(seed: int, length: int) -> bytes:
    """Content that is not zero, differs everywhere and packs well."""
    line = f"seed {seed:04d} ".encode() * 46
    return b"".join(line[:504] + at.to_bytes(8, "big") for at in range(length // 512))


class Cluster:
    def __init__(self, sheep: str, dog: str, scene: dict, root: Path, nodes: int = 3) -> None:
        self.sheep, self.dog_program, self.scene, self.root, self.nodes = sheep, dog, scene, root, nodes
        self.processes: list[subprocess.Popen] = []

    def driver(self) -> str:
        if self.scene.get("driver") == "raft":
            (self.root / "secret").write_text("a shared secret of the test\n")
            os.chmod(self.root / "secret", 0o600)
            members = ",".join(f"127.0.0.1:{PORT + 100 + node}" for node in range(self.nodes))
            return f"raft:{members},password-file={self.root}/secret,self="
        return f"local:{self.root}/shm"

    def start(self) -> None:
        driver = self.driver()
        for node in range(self.nodes):
            base = self.root / f"n{node}"
            disks = [base / f"d{disk}" for disk in range(self.scene.get("disks", 0))]
            for path in (base, *disks):
                path.mkdir(parents=True, exist_ok=True)
            mine = driver + f"127.0.0.1:{PORT + 100 + node}" if driver.endswith("self=") else driver
            command = [
                self.sheep,
                "-f",
                "-c",
                mine,
                "-b",
                "127.0.0.1",
                "-y",
                "127.0.0.1",
                "-p",
                str(PORT + node),
                "-z",
                str(node),
                *self.scene["sheep"],
                ",".join(map(str, (base, *disks))),
            ]
            if self.scene.get("features"):
                command += [
                    "--transport",
                    f"tls:cert={self.root}/node.pem",
                    "-r",
                    f"host=127.0.0.1,port={PORT + 200 + node},swift,anonymous",
                ]
            with open(self.root / f"out{node}", "ab") as output:
                self.processes.append(subprocess.Popen(command, stdout=output, stderr=output, stdin=subprocess.DEVNULL))

    def has_status(self, result: int = 0) -> bool:
        """Whether each node answers STAT_CLUSTER with this result. Polling with dog would cost far more."""
        for node in range(self.nodes):
            with socket.create_connection(("127.0.0.1", PORT + node), 10) as connection:
                connection.sendall(struct.pack("<BB10xI32x", 0x0A, 0x87, 48))
                if connection.recv(48, socket.MSG_WAITALL)[16:20] != struct.pack("<I", result):
                    return False
        return True

    def wait(self, true, what: str, seconds: float = 60) -> None:
        end = time.monotonic() + seconds
        while True:
            try:
                if true():
                    return
            except subprocess.CalledProcessError, OSError:
                pass
            if time.monotonic() > end:
                raise SystemExit(f"gave up waiting for {what}; see {self.root}")
            time.sleep(0.2)

    def dog(self, *words: str, data: bytes | None = None) -> str:
        return self.raw(*words, data=data).decode("utf-8", "surrogateescape")

    def raw(self, *words: str, data: bytes | None = None) -> bytes:
        command = [self.dog_program, *words, "-a", "127.0.0.1", "-p", str(PORT)]
        done = subprocess.run(command, input=data or b"", capture_output=True, timeout=120, check=False)
        if done.returncode:
            raise subprocess.CalledProcessError(done.returncode, command, done.stdout, done.stderr)
        return done.stdout

    def end(self, how: str) -> None:
        if how == "shutdown":
            self.dog("cluster", "shutdown")
        else:
            for process in self.processes:
                process.send_signal(signal.SIGKILL)
        for process in self.processes:
            try:
                process.wait(40)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.processes = []

    def facts(self) -> dict:
        """Every volume and snapshot with the hash of its whole content, and the attributes."""
        volumes = []
        for row in self.dog("vdi", "list", "-r").splitlines():
            kind, name, number, size = row.split()[:4]
            if int(size) > 1024 * MiB or name in ("http-users", "restored"):  # where objects of HTTP are kept
                continue
            which = ["-s", number] if kind == "s" else []
            which += ["--passphrase-file", str(self.root / "passphrase")] if name == "secret" else []
            content = self.raw("vdi", "read", name, *which)
            volumes.append([kind, name, int(number), int(size), hashlib.sha256(content).hexdigest()])
        facts = {"volumes": sorted(volumes), "attribute": self.dog("vdi", "getattr", "alpha", "owner").strip()}
        return facts | (self.features() if self.scene.get("features") else {})

    def http(self, method: str, path: str, data: bytes | None = None) -> bytes:
        request = urllib.request.Request(f"http://127.0.0.1:{PORT + 200}/v1/{path}", data, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
            return answer.read()

    def backup(self, verb: str, *words: str) -> None:
        self.dog("backup", verb, str(self.root / "backups"), *words, "--passphrase-file", str(self.root / "passphrase"))

    def make_certificates(self) -> None:
        long, authority = ["--days", "7300"], str(self.root / "authority.pem")
        for words in (["authority", authority], ["node", str(self.root / "node.pem"), "--authority", authority]):
            subprocess.run([self.dog_program, "cluster", "certificate", *words, *long], check=True, capture_output=True)

    def use_features(self) -> None:
        (self.root / "passphrase").write_text("a passphrase of the test\n")
        os.chmod(self.root / "passphrase", 0o600)
        key = ["--passphrase-file", str(self.root / "passphrase")]
        self.dog("vdi", "create", "--encrypted", *key, "secret", "8M")
        self.dog("vdi", "write", *key, "secret", "4096", "8192", data=block(5, 8192))
        self.dog("vdi", "rename", "beta", "gamma")
        self.dog("vdi", "label", "gamma", "team=web")
        self.dog("vdi", "limit", "gamma", "--iops", "5000")
        self.dog("vdi", "schedule", "nightly-*", "--daily", "7")
        self.backup("run", "alpha")
        self.http("PUT", "account")
        self.http("PUT", "account/container")
        for name, size in OBJECTS.items():
            self.http("PUT", f"account/container/{name}", block(6, size))

    def features(self) -> dict:
        self.backup("restore", "alpha", "--as", "restored")
        restored = hashlib.sha256(self.raw("vdi", "read", "restored")).hexdigest()
        self.dog("vdi", "delete", "restored")
        return {
            "restored": restored,
            "objects": [
                self.http("GET", f"account/container/{name}") == block(6, size) for name, size in OBJECTS.items()
            ],
            "label": "team=web" in self.dog("vdi", "label", "gamma"),
            "limit": "5000" in self.dog("vdi", "limit", "gamma", "--json"),
            "schedule": "nightly-*" in self.dog("vdi", "schedule", "list"),
        }


def record(arguments: argparse.Namespace) -> int:
    for name, scene in SCENES.items():
        if arguments.names and name not in arguments.names:
            continue
        root = PLACE / name
        root.mkdir(parents=True)
        cluster = Cluster(arguments.sheep, arguments.dog, scene, root)
        if scene.get("features"):
            cluster.make_certificates()
        cluster.start()
        cluster.wait(lambda c=cluster: c.has_status(WAITS_FOR_FORMAT), "all nodes to start")
        cluster.wait(lambda c=cluster: len(c.dog("node", "list", "-r").splitlines()) == c.nodes, "all nodes to join")
        cluster.dog("cluster", "format", *scene["format"])
        cluster.wait(cluster.has_status, "the format")
        cluster.dog("vdi", "create", "alpha", "24M", *scene["create"])
        cluster.dog("vdi", "write", "alpha", "0", str(5 * MiB), data=block(1, 5 * MiB))
        if scene.get("snapshots", True):  # a hyper volume has none
            cluster.dog("vdi", "snapshot", "-s", "first", "alpha")
            cluster.dog("vdi", "write", "alpha", str(3 * MiB), str(MiB), data=block(2, MiB))
            cluster.dog("vdi", "clone", "-s", "first", "alpha", "beta")
            cluster.dog("vdi", "write", "beta", str(4 * MiB), "65536", data=block(3, 65536))
        cluster.dog("vdi", "setattr", "alpha", "owner", "somebody")
        cluster.dog("vdi", "create", "gone", "8M", *scene["create"])
        cluster.dog("vdi", "write", "gone", "0", "4096", data=block(4, 4096))
        cluster.dog("vdi", "delete", "gone")
        if scene.get("features"):
            cluster.use_features()
        if "other" in scene:
            cluster.dog("vdi", "create", "delta", "8M", "-c", scene["other"])
            cluster.dog("vdi", "write", "delta", "0", "262144", data=block(7, 262144))
            cluster.dog("vdi", "snapshot", "-s", "first", "delta")
            cluster.dog("vdi", "write", "delta", "8192", "4096", data=block(8, 4096))
        for at in range(4):  # small writes that may still be in a journal or log when it ends
            cluster.dog("vdi", "write", "alpha", str(16 * MiB + at * 4096), "4096", data=block(100 + at, 4096))
        facts = cluster.facts()
        cluster.end(scene["end"])
        target = HERE / arguments.version
        target.mkdir(exist_ok=True)
        (target / f"{name}.json").write_text(json.dumps({"scene": scene, **facts}, indent=1) + "\n")
        for noise in [*root.glob("out*"), *root.glob("n*/sheep.log*"), *root.glob("n*/sock"), root / "shm"]:
            shutil.rmtree(noise) if noise.is_dir() else noise.unlink(missing_ok=True)
        subprocess.run(
            ["tar", "--xattrs", "--xattrs-include=user.*", "--numeric-owner", "-SJcf", target / f"{name}.tar.xz", name],
            cwd=root.parent,
            check=True,
        )
        shutil.rmtree(root)
        print(
            f"{name}: {(target / f'{name}.tar.xz').stat().st_size} bytes, {len(facts['volumes'])} volumes", flush=True
        )
    return 0


def check(arguments: argparse.Namespace) -> int:
    bad = 0
    for facts_file in sorted(HERE.glob("*/*.json")):
        name = facts_file.stem
        if arguments.names and not {name, f"{facts_file.parent.name}/{name}"} & set(arguments.names):
            continue
        told = json.loads(facts_file.read_text())
        scene = told.pop("scene")
        root = PLACE / name
        archive = facts_file.with_suffix(".tar.xz")
        subprocess.run(["tar", "--xattrs", "--xattrs-include=user.*", "-SJxf", archive], cwd=PLACE, check=True)
        cluster = Cluster(arguments.sheep, arguments.dog, scene, root)
        try:
            cluster.start()
            cluster.wait(cluster.has_status, "the cluster to serve")
            found = cluster.facts()
            if found != told:
                bad += 1
                wrong = [row for row in told["volumes"] if row not in found["volumes"]]
                print(f"{facts_file.parent.name}/{name}: DIFFERS: {wrong or found}")
            else:
                cluster.dog("vdi", "write", "alpha", "0", "4096", data=block(9, 4096))  # and it can be used
                print(f"{facts_file.parent.name}/{name}: whole")
        except (SystemExit, subprocess.CalledProcessError) as error:
            bad += 1
            said = getattr(error, "stderr", b"") or b""
            print(f"{facts_file.parent.name}/{name}: FAILED: {error} {said.decode(errors='replace').strip()}")
            for output in sorted(root.glob("out*")) + sorted(root.glob("n*/sheep.log")):
                print("   ", output.name, output.read_text(errors="replace")[-300:].strip().replace("\n", "\n    "))
        finally:
            cluster.end("kill")
            shutil.rmtree(root, ignore_errors=True)
        sys.stdout.flush()
    return 1 if bad else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["check", "record"])
    parser.add_argument("names", nargs="*")
    parser.add_argument("--sheep", default="sheep")
    parser.add_argument("--dog", default="dog")
    parser.add_argument("--as", dest="version", default="unnamed")
    arguments = parser.parse_intermixed_args()
    for option in ("sheep", "dog"):
        program = shutil.which(getattr(arguments, option))
        if program is None:
            parser.error(f"no {getattr(arguments, option)}")
        setattr(arguments, option, os.path.abspath(program))
    if os.environ.get("RELEASED_INSIDE") != "1":
        if os.geteuid() != 0 or shutil.which("unshare") is None or shutil.which("ip") is None:
            print("needs root, unshare and ip")
            return 77
        if subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:  # as in many containers
            return 77
        inside = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "sh", "-c"]
        # A temporary directory is mounted over the place, so that runs at the same time do not meet. Killed nodes leave
        # files in /dev/shm.
        mounts = f'mkdir -p {PLACE} && mount --bind "$0" {PLACE} && mount -t tmpfs tmpfs /dev/shm'
        script = f'ip link set lo up && {mounts} && exec "$@"'
        with tempfile.TemporaryDirectory(prefix="sheepdog-released-") as scratch:
            command = [*inside, script, scratch, sys.executable, __file__, *sys.argv[1:]]
            return subprocess.run(command, env={**os.environ, "RELEASED_INSIDE": "1"}, check=False).returncode
    return record(arguments) if arguments.what == "record" else check(arguments)


if __name__ == "__main__":
    sys.exit(main())
