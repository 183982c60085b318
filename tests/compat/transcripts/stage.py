"""The cluster on which transcripts are recorded and replayed, and one step on it."""

import http.client
import json
import os
import re
import shlex
import socket
import subprocess
import time
from contextlib import contextmanager
from string import Template
from typing import NamedTuple

from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.sheep import run_python

from .patterns import parse

CATCH_UP_S = 180
STEP_S = 300
NVME_SECRET = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:"  # 32 zeros and their CRC
FILES = {"one.key": "one", "two.key": "two", "three.key": "three", "nvme.key": NVME_SECRET}


class Step(NamedTuple):
    """A line of ``steps.txt``."""

    mode: str
    repeats: bool
    request: str
    stdin: str
    keeps: str

    @classmethod
    def parse(cls, line):
        sign, _, rest = line.partition(" ")
        rest, _, keeps = rest.partition(" -> ")
        request, _, stdin = rest.partition(" < ")
        return cls(sign[0], sign.endswith("*"), request, stdin, keeps)


class Outcome(NamedTuple):
    """``code`` is an exit code or an HTTP status. ``out`` is JSON or a text."""

    code: int
    out: object
    err: str


class Stage:
    """Runs steps in the directory of a cluster."""

    def __init__(self, cluster):
        self.cluster = cluster
        first = cluster.sheep[0]
        wait_until(lambda: b"the REST API is at" in first.log_since(0), "the REST API", timeout_s=CATCH_UP_S)
        self._rest_port = int(re.findall(rb"the REST API is at http://\S+:(\d+)/", first.log_since(0))[-1])
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("SHEEPDOG_")} | {
            "SHEEPDOG_DOG_ADDR": first.host,
            "SHEEPDOG_DOG_PORT": str(first.port),
            "SHEEPDOG_CONFIG": str(cluster.base / "no-such.toml"),
        }
        self._values = {"dir": cluster.base, "node": first.address, "last": cluster.address(2), "secret": NVME_SECRET}
        self._values["voter"] = re.search(r"127\.0\.0\.1:\d+", self._dog("cluster driver -r", "").out)[0]
        for name, text in FILES.items():
            (cluster.base / name).write_text(text)

    def run(self, step, is_right):
        """The outcome. A step that repeats does so until ``is_right(outcome)``, or until it is hopeless."""
        request, deadline = Template(step.request).substitute(self._values), time.monotonic() + CATCH_UP_S
        while True:
            outcome = self._dog(request[4:], step.stdin) if request.startswith("dog ") else self._rest(request)
            if not step.repeats or is_right(outcome) or time.monotonic() > deadline:
                break
            time.sleep(0.5)
        if step.keeps:
            out = outcome.out
            self._values[step.keeps] = out.strip() if isinstance(out, str) else out.get("id", out.get("token"))
        return outcome

    def _dog(self, words, stdin):
        base = str(self.cluster.base)
        own_files = {"TMPDIR": base} if words.startswith("trace") else {}  # others keep it, or they cannot be forked
        done = subprocess.run(
            run_python("sheepdog_cli.dog", *shlex.split(words)), input=stdin, capture_output=True, errors="replace",
            cwd=base, env=self._environment | own_files, timeout=STEP_S,
        )  # fmt: skip
        return Outcome(done.returncode, parse(self._local(done.stdout)), self._local(done.stderr))

    def _rest(self, request):
        method, path, *body = request.split(" ", 2)
        headers = {"Authorization": f"Bearer {self._values['token']}", "Content-Type": "application/json"}
        connection = http.client.HTTPConnection("127.0.0.1", self._rest_port, timeout=STEP_S)
        try:
            connection.request(method, path, "".join(body) or None, headers)
            response = connection.getresponse()
            text = self._local(response.read().decode())
        finally:
            connection.close()
        return Outcome(response.status, json.loads(text) if text else "", "")

    def _local(self, text):
        """Without the names that belong to this run or this machine."""
        for name, mark in ((os.path.realpath(self.cluster.base), "$dir"), (str(self.cluster.base), "$dir")):
            text = text.replace(name, mark)
        text = re.sub(r"^\S*/__main__\.py:", "dog:", text)
        return re.sub(rf"(?<= on ){re.escape(socket.gethostname())}\b", "$host", text)


@contextmanager
def stage():
    """What ``sheep init`` and two ``sheep join`` make, with REST and NVMe."""
    with SheepCluster(
        3, setup="init", driver="raft", store="plain", redundancy="2", thin=True, nvme="", disks=[], start_s=120,
        options=("--rest", "127.0.0.1:0", "--disk-class", "ssd"),
    ) as cluster:  # fmt: skip
        cluster.format()
        yield Stage(cluster)
