"""The fuzz targets of the management channel and the REST API. The inputs go to a simulated node.

An input fails if the node ends, or logs an unexpected exception. A node serves many inputs, because its start takes as
long as fifty of them.
"""

import atexit
import json
import queue
import threading
from contextlib import suppress
from functools import cache

import cbor2
import trio
from tests.support import asgi
from tests.support.simulation.bugs import raising_logged_bugs
from tests.support.simulation.cluster import simulate

from sheepdog.client.management import Management, SheepdogError
from sheepdog.model.schedule import Schedule
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.header import FLAG_WRITE, Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER
from sheepdog.wire.results import Result
from sheepdog_frontend_rest.access import Guard
from sheepdog_frontend_rest.application import build

MiB = 1 << 20
HOST = "nqn.2014-08.org.example:host"
SCOPE = [b"a", {}, None, 8 * MiB, 100, 0, ["1"], ["any"]]
LIMIT = '{"iops":5,"bandwidth":0,"burst_s":1}'
INPUTS_PER_NODE = 100
application = cache(build)

_FIELDS = {
    "describe": {"name": b"a", "tag": b"s", "id": 0},
    "list": {"prefix": b"a", "labels": '{"k":"v"}', "after": b"", "limit": 5, "snapshots": True},
    "create": {"name": b"ab", "size": MiB, "copies": 1, "policy": 0, "shift": 20, "labels": '{"k":""}', "luks": b""},
    "clone": {"snapshot": "0" * 22, "name": b"ab", "size": 0, "class": "ssd"},
    "take": {"volumes": [[b"a", ""]], "tag": b"t"},
    "resize": {"name": b"a", "size": 2 * MiB, "vid": 0},
    "delete": {"name": b"a", "tag": b"", "trash": True, "batch": 1, "pause": 1},
    "rollback": {"name": b"a", "tag": b"s", "base": 0},
    "rename": {"name": b"a", "new": b"ab"},
    "set": {"changes": [["schedule", b"a*", Schedule("10").pack(), None]]},
    "if": {"expect": [[b"a", None, ""]], "changes": [["limit", b"a", LIMIT, None]]},
    "settings": {"subject": "labels", "after": b""},
    "attach": {"name": b"a", "host": HOST, "shared": True},
    "restore": {"identity": "0" * 22, "name": b"a"},
    "flatten": {"name": b"a"},
    "nvme-target": {"identity": "0" * 22, "address": "::1"},
    "wait": {"vid": 5, "wait": 1},
}
_OF_OPERATORS = {
    "if": {"expect": [[b"b", 0, None]], "then": "create", "size": MiB, "copies": 1, "policy": 0, "shift": 20},
    "snapshot": {"names": [b"a"], "tag": b"t"},
    "set": {
        "changes": [
            ["token", b"t", '{"role":"client","prefix":"","labels":{},"quota_bytes":1,"created":0,"digest":""}', 0]
        ]
    },
    "job": {"id": "1", "what": "x", "who": "y", "unit": "bytes", "done": 1, "total": 2, "seconds": 5, "outcome": ""},
    "jobs": {"outcomes": True, "job": "move-1", "finished": True, "wait": 1},
    "cancel-job": {"job": "free-1-2"},
    "resume-job": {"job": "free-1-2"},
    "quorum": {"present": ["10.0.0.1:7000"]},
    "restore-quorum": {"server": "10.0.0.1:7100"},
    "coding": {"policy": 0x11, "plugin": "ec"},
    "key": {"mark": bytes(32), "key": bytes(64)},
    "recode": {"name": b"a", "redundancy": "2:1"},
    "move": {"name": b"a", "class": "ssd"},
    "classes": {"epoch": 1},
    "maintenance": {"host": "10.0.0.1", "seconds": 5},
    "plan-maintenance": {"host": "10.0.0.1"},
    "drain": {"host": "10.0.0.1", "disk": "/disk", "cancel": False},
    "host-secrets": {"host": HOST, "secrets": "DHHC-1:00:AAAA:"},
    "find-attributes": {"numbers": [1], "after": 0},
    "staged": {"token": "t", "epoch": 1, "keys": [[1, 0]]},
    "trash-retention": {"seconds": 5},
    "own": {"name": b"disk", "note": "n", "low": 0, "high": 1, "labels": "{}", "cache": "write-back", "tags": [b"s"]},
    "share": {},
    "quota": {"bearer": ["t", "0"]},
}
COMMANDS = [
    *(cbor2.dumps({"do": do, **fields}) for group in (_FIELDS, _OF_OPERATORS) for do, fields in group.items()),
    *(cbor2.dumps({"do": do, **fields, "scope": SCOPE}) for do, fields in _FIELDS.items()),
]

_REQUESTS = {
    "GET /v1/volumes?prefix=a&label=k%3Dv&after=00&limit=5": None,
    "POST /v1/volumes": {"name": "ab", "size_bytes": MiB, "redundancy": "1", "labels": {"k": "v"}, "object_bytes": MiB},
    "POST /v1/volumes/a/resize": {"size_bytes": 2 * MiB},
    "POST /v1/volumes/name:a/rename": {"name": "ab"},
    "POST /v1/volumes/a/move": {"disk_class": "ssd", "redundancy": "2:1"},
    "PATCH /v1/volumes/a/labels": {"set": {"k": "v"}, "remove": ["x"]},
    "PATCH /v1/volumes/a/limits": {"iops": 5, "bandwidth": 5, "burst_s": 0.5},
    f"PUT /v1/volumes/a/attachments/{HOST}?shared=true": None,
    "GET /v1/volumes/a/nvme?address=10.0.0.1": None,
    "DELETE /v1/volumes/a?force=true": None,
    "POST /v1/snapshots": {"volumes": ["a"], "tag": "t"},
    "POST /v1/snapshots/a@s/clone": {"name": "ab", "disk_class": None},
    "POST /v1/snapshots/a@1/rollback?vid=0": None,
    "GET /v1/snapshots/a@s/changes?base=a@1&after=0": None,
    "POST /v1/schedules/snapshots": {"volumes": ["a*"], "keep": {"last": 1}, "every": "10s"},
    "POST /v1/schedules/command": {"name": "c", "command": "cluster check", "every": "week", "at": "sun 02:30"},
    "DELETE /v1/schedules?kind=snapshots&name=a": None,
    f"POST /v1/trash/{'0' * 22}/restore?name=a": None,
    "POST /v1/tokens": {"name": "t", "prefix": "a", "redundancies": ["1"], "lifetime_s": 5, "labels": {"k": ""}},
    f"PUT /v1/host-secrets/{HOST}": {"secrets": "DHHC-1:00:AAAA:"},
    "PUT /v1/hosts/10.0.0.1/maintenance?duration_s=5": None,
    "GET /v1/jobs/free-1-2": None,
    "POST /v1/jobs/move-1/cancel": None,
    "POST /v1/jobs/free-1/resume": None,
}
REQUESTS = [
    f"{who}{line}\n{'' if body is None else json.dumps(body)}".encode()
    for line, body in _REQUESTS.items()
    for who in "01"
]


class Node:
    """Simulates on a thread of its own, which rests between inputs. The node has a volume with a snapshot."""

    def __init__(self):
        self._acts, self._outcomes, self._thread = queue.Queue(), queue.Queue(), None
        self._count = 0
        atexit.register(self.stop)

    def run(self, act):
        """Runs ``act(simulation, tokens)``, and raises what went wrong."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._simulate, daemon=True)
            self._thread.start()
        self._count += 1
        self._acts.put(act)
        if (error := self._outcomes.get()) is not None:
            self._thread = None
            raise error
        if not self._count % INPUTS_PER_NODE:
            self.stop()

    def stop(self):
        """Lets schedules and jobs look at what was stored. The node must still work then."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._acts.put(None)
            if (error := self._outcomes.get()) is not None:
                raise error

    def _simulate(self):
        try:
            simulate(1, self._scenario, setup="init")
            self._outcomes.put(None)
        except BaseException as error:
            self._outcomes.put(error)

    async def _scenario(self, simulation):
        await simulation.start(1)
        await simulation.format(copies=1, shift=20)
        api = Management(simulation.nodes[0].sheep.control.channel)
        tokens = [
            await api.create_token("all"),
            await api.create_token("some", prefix="a", quota_bytes=64 * MiB, iops_max=9),
        ]
        while (act := self._acts.get()) is not None:
            with suppress(SheepdogError):
                if not any(
                    known.name == b"a" and not known.snapshot for known in simulation.nodes[0].sheep.state.vdis.states()
                ):
                    await api.take_snapshot(await api.create_volume("a", MiB), "s")
            with raising_logged_bugs():
                await act(simulation, tokens)
            self._outcomes.put(None)
        await trio.sleep(20)
        for listing in (api.list_volumes, api.list_schedules, api.list_tokens, api.list_trash, api.health):
            await listing()


NODE = Node()


def management(data):
    """The input is the body of a management command. It is answered, and never by an unexpected failure."""

    async def act(simulation, tokens):
        request = Request(VOLUME_ORDER, proto=SHEEP_PROTO_VER, flags=FLAG_WRITE, body=data.ljust(4096, b"\0"))
        client = simulation.client("admin")
        assert (await client.request(request)).result != Result.SYSTEM_ERROR
        client.move()  # closes its connection

    NODE.run(act)


def rest(data):
    """The input is a byte that chooses the operator or a tenant, a request line and a body. It never gets a 500."""
    line, _, body = data[1:].partition(b"\n")
    method, _, target = line.partition(b" ")

    async def act(simulation, tokens):
        headers = {"Authorization": f"Bearer {tokens[sum(data[:1]) % 2]}", "Content-Type": "application/json"}
        guard = Guard(application(), simulation.nodes[0].sheep.control.channel)
        status, answer = await asgi.request(guard, method.decode("latin-1"), target, headers, body)
        assert status != 500, answer

    NODE.run(act)
