"""Every opcode and every NBD command, with every role, on own, ancestor, snapshot and foreign objects of a real sheep.

The client has the volume ``web``, a clone of a snapshot of ``golden`` with one snapshot of its own. By block:

    block           0       1       2       3
    golden@v1       golden  golden  golden  -
    web@s1          golden  own     golden  -
    web             golden  own     own     own
"""

from __future__ import annotations

import json
import os
import re
import ssl
import struct
import subprocess
import tty
from contextlib import closing, suppress

import pytest

from sheepdog.client import volume
from sheepdog.client.connection import Connection, open_socket
from sheepdog.client.nbd import NbdClient
from sheepdog.client.tls import Credentials, secure
from sheepdog.errors import SheepdogError
from sheepdog.model.identity import Identity, Role
from sheepdog.model.ids import attribute_oid, data_oid, inode_oid, ledger_oid, vid_of
from sheepdog.model.inode import REFS_OFFSET, map_offset
from sheepdog.testing.processes.cluster import run_python
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.wire import extensions, remote_volumes
from sheepdog.wire.header import HEADER_BYTES, Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import VdiRequest, pack_names
from sheepdog.wire.results import Result
from sheepdog_frontend_nbd.protocol import Command

pytestmark = [pytest.mark.processes]

BLOCK = 1 << 20
OWN = {"own", "own inode", "snapshot", "snapshot inode", "own attribute", "own ledger", "odd bits", "beyond the size"}

CLIENT = {
    "READ_OBJ": {
        "own", "own inode", "beyond the size", "snapshot", "snapshot inode", "ancestor", "ancestor of snapshot",
    },
    "WRITE_OBJ": {"own", "own inode", "beyond the size"},  # where it finds no object
    "CREATE_AND_WRITE_OBJ": {"own"},
    "DISCARD_OBJ": {"own", "beyond the size"},
    "LOCK_VDI": OWN,
    "GET_VDI_INFO": OWN,
    "RELEASE_VDI": OWN,
    "FLUSH_VDI": OWN,
}  # fmt: skip
"""Opcode -> the targets on which a client may use it."""
ADMINISTRATOR = """
    REMOVE_OBJ NEW_VDI READ_VDIS DEL_VDI GET_CLUSTER_DEFAULT GET_NODE_LIST MAKE_FS SHUTDOWN STAT_SHEEP STAT_CLUSTER
    GET_VDI_ATTR FORCE_RECOVER GET_STORE_LIST CLEANUP TRACE_STATUS TRACE_READ_BUF TRACE_ENABLE TRACE_DISABLE
    STAT_RECOVERY FLUSH_DEL_CACHE NOTIFY_VDI_DEL NOTIFY_VDI_ADD KILL_NODE GET_OBJ_LIST GET_EPOCH ENABLE_RECOVER
    DISABLE_RECOVER GET_VDI_COPIES DELETE_CACHE MD_INFO MD_PLUG MD_UNPLUG GET_HASH REWEIGHT STAT GET_LOGLEVEL
    SET_LOGLEVEL EXIST CLUSTER_INFO ALTER_CLUSTER_COPY ALTER_VDI_COPY DECREF_OBJ REPAIR_REPLICA OIDS_EXIST
    VDI_STATE_CHECKPOINT_CTL INODE_COHERENCE READ_DEL_VDIS GET_RECOVERY SET_RECOVERY SET_VNODES GET_VNODES READ_PEER
    CREATE_AND_WRITE_PEER COMPARE SETTLE SCRUB VOLUME_ORDER VOLUMES_AWAY VOLUME_HEADERS DRIVER_REPLACE DRIVER_STATUS
    HEALTH ACCESS OPEN_VOLUME THIN CHANGED_RANGES VOLUME_SPACE
"""
NODE = """
    WRITE_PEER REMOVE_PEER DECREF_PEER COMPLETE_RECOVERY FETCH_STATE BARRIER HELLO FENCE FENCE_ASK FENCE_MARK
    VOLUME_USERS VOLUME_HEADERS_HERE COPY_SHARD INSPECT FORWARD_CREATE FORWARD_WRITE FORWARD_REMOVE FORWARD_DECREF
    FORWARD_READ DISCARD LOW_WATER REPAIR LEND RECALL PROBE PROBE_BACK START_REFUSED RECOVERY_POINT STRIP_STATE
    STRIP_DECIDE STRIP_WRITE STRIP_HELLO CACHE_FLUSH ATTACHMENTS CENSUS
"""
NUMBERS = vars(extensions) | vars(remote_volumes) | Op.__members__ | {"FETCH_STATE": 0xD0, "BARRIER": 0xD1}
TABLE = {NUMBERS[name]: name for name in (*CLIENT, *ADMINISTRATOR.split(), *NODE.split())}

NBD = {  # command -> how it is sent, and whether it changes the export
    "READ": (lambda client: client.read(0, 512), False),
    "WRITE": (lambda client: client.write(0, bytes(512)), True),
    "FLUSH": (lambda client: client.flush(), False),
    "TRIM": (lambda client: client.trim(0, 512), True),
    "CACHE": (lambda client: client.cache(0, 512), False),
    "WRITE_ZEROES": (lambda client: client.write_zeroes(0, 512), True),
    "BLOCK_STATUS": (lambda client: client.block_status(0, 512), False),
    "DISC": (lambda client: client.disconnect(), False),
}


class Scene:
    def __init__(self, start_cluster, base):
        def prepare(cluster):
            node = cluster.certificate(Role.NODE)
            cluster.options += ("--nbd", f"unix:{base}/nbd,tls-cert={node},tls-key={node},tls-ca={node}")

        self.nbd_address = f"unix:{base}/nbd"
        self.cluster = cluster = start_cluster(1, setup="classic", driver="local", transport="tls", prepare=prepare)
        cluster.format("-z", "20")
        self.admin = cluster.connect(timeout_s=None)
        authority = Authority.read(str(cluster.base / "authority.pem"))
        with open(cluster.certificate(Role.CLIENT), "w") as file:
            file.write(authority.issue(Identity(Role.CLIENT, "c", frozenset({b"web", b"hyper"}))))
        cluster.dog("vdi", "create", "golden", "8M")
        self.write(b"golden", 0, 1, 2)
        golden = self.vid(b"golden")
        cluster.dog("vdi", "snapshot", "-s", "v1", "golden")
        for name in ("web", "other"):
            cluster.dog("vdi", "clone", "-s", "v1", "golden", name)
        self.write(b"web", 1)
        snapshot = self.vid(b"web")
        cluster.dog("vdi", "snapshot", "-s", "s1", "web")
        self.write(b"web", 2, 3)
        self.write(b"other", 0)
        self.write(b"golden", 0)
        self.own = own = self.vid(b"web")
        self.targets = {
            "own": data_oid(own, 3),
            "own inode": inode_oid(own),
            "own attribute": attribute_oid(own, 1),
            "own ledger": ledger_oid(data_oid(own, 3)),
            "odd bits": data_oid(own, 3) | 1 << 56,
            "beyond the size": data_oid(own, 8),
            "snapshot": data_oid(snapshot, 1),
            "snapshot inode": inode_oid(snapshot),
            "ancestor": data_oid(golden, 0),
            "ancestor of snapshot": data_oid(golden, 2),
            "ancestor, overwritten": data_oid(golden, 1),
            "ancestor inode": inode_oid(golden),
            "sibling": data_oid(self.vid(b"golden"), 0),
            "foreign": data_oid(self.vid(b"other"), 0),
            "foreign inode": inode_oid(self.vid(b"other")),
            "unknown": data_oid(0x123, 0),
        }

    def vid(self, name):
        return volume.find_vdi(self.admin.request, name).vid

    def write(self, name, *blocks):
        opened = volume.Volume.open(self.admin.request, name)
        for block in blocks:
            opened.write(block * BLOCK, name)

    def others(self):
        """What the client must never change."""
        names = ((b"golden", b"v1"), (b"golden", b""), (b"other", b""), (b"web", b"s1"))
        opened = [volume.Volume.open(self.admin.request, name, tag=tag) for name, tag in names]
        return [[one.read(block * BLOCK, 8) for block in range(4)] for one in opened]

    def connect(self, role):
        return secure(Credentials(self.cluster.certificate(role)))

    def request(self, opcode, target):
        """A well-formed request of that kind."""
        oid = self.targets[target]
        request = Request(opcode, proto=0x0A if opcode >= 0x80 else 2, oid=oid, data_length=4)
        if opcode in (Op.LOCK_VDI, Op.GET_VDI_INFO, Op.RELEASE_VDI):
            request.variant = VdiRequest(base_vdi_id=vid_of(oid)).pack()
            request.body = pack_names(b"web" if target in OWN else b"other", b"")
        elif opcode in (Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ):
            request.offset, request.body = map_offset(1), bytes(4)
        if request.body:
            request.flags, request.data_length = Flag.WRITE, len(request.body)
        return request


@pytest.fixture(scope="module")
def scene(start_cluster, tmp_path_factory):
    made = Scene(start_cluster, tmp_path_factory.mktemp("nbd"))
    yield made
    made.admin.close()


def result_of(stream, request):
    stream.sendall(request.pack() + request.body)
    with stream.makefile("rb") as answers:
        length, result = struct.unpack_from("<II", answers.read(HEADER_BYTES), 12)
        answers.read(length)
    return result


@pytest.mark.slow
@pytest.mark.parametrize("role", [Role.CLIENT, Role.ADMINISTRATOR, Role.NODE])
def test_opcodes(scene, role):
    """Each role gets through with exactly what the table says. An opcode that the table lacks must not be served."""
    before, wrong = scene.others(), []
    with closing(scene.connect(role)(scene.cluster.address())) as stream:
        for opcode in range(256):
            name = TABLE.get(opcode)
            for target in scene.targets:
                request = scene.request(opcode, target)
                if role is not Role.CLIENT:
                    # The wrong version stops a request right behind the access check, before it formats the cluster.
                    request.proto = 0xFF
                    permitted = role is Role.NODE or name not in NODE.split()
                    expected = Result.VER_MISMATCH if permitted else Result.NOT_PERMITTED
                    expected = [expected if name else Result.INVALID_PARMS]
                elif target in CLIENT.get(name, ()):
                    expected = [Result.SUCCESS, Result.NO_OBJ, Result.INVALID_PARMS, Result.VDI_NOT_LOCKED]
                else:
                    expected = [Result.NOT_PERMITTED, *([Result.READONLY] if target.startswith("snapshot") else [])]
                if (result := result_of(stream, request)) not in expected:
                    wrong.append(f"{name or hex(opcode)} on {target}: {Result(result).name}")

    assert wrong == []
    assert scene.others() == before


def test_what_a_client_claims(scene):
    """A client cannot claim a reference, touch the counts, or have an object copied that its volume does not show."""
    inode, golden, before = inode_oid(scene.own), vid_of(scene.targets["ancestor"]), scene.others()
    scene.cluster.dog("vdi", "create", "-y", "hyper", "8M")
    hyper = scene.vid(b"hyper")

    def entry(vid):
        return vid.to_bytes(4, "little")

    with Connection(scene.cluster.address(), connect=scene.connect(Role.CLIENT)) as client:
        for oid, offset, body in (
            (inode, map_offset(1), entry(golden)),
            (inode, map_offset(8), entry(scene.own)),
            (inode, map_offset(1) + 1, bytes(4)),
            (inode, 0, bytes(4)),
            (inode, REFS_OFFSET - 4, bytes(8)),
            (data_oid(scene.own, 3), BLOCK, b"x"),
            (inode_oid(hyper), map_offset(0), bytes(4)),
        ):
            assert client.request(Op.WRITE_OBJ, oid=oid, offset=offset, body=body).result == Result.NOT_PERMITTED
        copy = {"flags": Flag.COW, "body": b"x"}
        for index, source in ((5, "ancestor, overwritten"), (0, "foreign")):
            refused = client.request(0x01, oid=data_oid(scene.own, index), cow_oid=scene.targets[source], **copy)
            assert refused.result == Result.NOT_PERMITTED
        assert not client.request(0x01, oid=data_oid(scene.own, 1), cow_oid=data_oid(golden, 1), **copy).result
        assert b"olden" not in client.request(Op.READ_OBJ, oid=data_oid(scene.own, 1), data_length=8).body
        for _ in range(3):  # its own reference to the shared block is dropped once
            for vid in (0, scene.own):
                assert not client.request(Op.WRITE_OBJ, oid=inode, offset=map_offset(0), body=entry(vid)).result
        assert not client.request(Op.WRITE_OBJ, oid=inode, offset=map_offset(0), body=entry(0)).result

    assert scene.others() == before


def test_client_follows_its_volume(scene):
    """An open connection keeps working after a resize and a snapshot, and loses its access when the volume goes."""
    cluster = scene.cluster
    with open(cluster.base / "moving.pem", "w") as file:
        authority = Authority.read(str(cluster.base / "authority.pem"))
        file.write(authority.issue(Identity(Role.CLIENT, "m", frozenset({b"moving"}))))
    cluster.dog("vdi", "clone", "-s", "v1", "golden", "moving")
    with Connection(cluster.address(), connect=secure(Credentials(file.name))) as client:
        volume.Volume.open(client.request, b"moving").write(6, b"!")
        cluster.dog("vdi", "resize", "moving", "9M")
        volume.Volume.open(client.request, b"moving").write(8 * BLOCK, b"!")
        cluster.dog("vdi", "snapshot", "-s", "s", "moving")
        opened = volume.Volume.open(client.request, b"moving")
        opened.write(7, b"?")
        assert (opened.read(0, 8), opened.read(BLOCK, 6)) == (b"golden!?", b"golden")
        cluster.dog("vdi", "delete", "moving")
        cluster.dog("vdi", "delete", "-s", "s", "moving")
        shared = scene.targets["ancestor, overwritten"]
        assert client.request(Op.READ_OBJ, oid=shared, data_length=8).result == Result.NOT_PERMITTED


@pytest.mark.parametrize("role", list(Role))
def test_nbd_commands(scene, role):
    """A client has its volume and snapshots, a stranger has nothing, and no role changes a snapshot."""
    assert set(NBD) == set(Command.__members__)
    exports = {Role.STRANGER: (), Role.CLIENT: ("web", "web@s1")}.get(role, ("web", "web@s1", "golden@v1", "other"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(scene.cluster.certificate(Role.NODE))
    if role is not Role.STRANGER:
        context.load_cert_chain(scene.cluster.certificate(role))
    done = set()

    for export in ("web", "web@s1", "golden@v1", "other"):
        for command, (send, _) in NBD.items():
            with suppress(SheepdogError), closing(NbdClient.connect(scene.nbd_address, tls=context)) as client:
                client.go(export)
                send(client)
                done.add((export, command))

    assert done == {
        (one, name) for one in exports for name, (_, changes) in NBD.items() if not (changes and "@" in one)
    }


def test_audit_log(scene):
    """Changes and refusals are recorded with who asked and how it ended. Queries are not."""
    cluster, path = scene.cluster, scene.cluster.sheep[0].directory / "audit.log"
    known = len(path.read_text().splitlines())
    with Connection(f"unix:{cluster.sheep[0].directory}/sock", connect=open_socket) as local:
        volume.create_vdi(local.request, b"a\x1b[2J\nb", size=BLOCK)
    cluster.dog("vdi", "list")
    cluster.dog("vdi", "rename", "web", "other", check=False)
    cluster.dog("node", "log", "level", "set", "debug")
    with Connection(cluster.address(), connect=scene.connect(Role.CLIENT)) as client:
        client.request(Op.SHUTDOWN)

    made, renamed, level, refused = map(json.loads, path.read_text().splitlines()[known:])
    assert (made["what"], made["result"]) == (f"NEW_VDI name=a\x1b[2J\nb size={BLOCK}", "ok")
    assert made["who"].startswith("user ") and made["time"].endswith("Z")
    assert (renamed["who"], renamed["what"]) == ("administrator test", "rename name=web new=other")
    assert renamed["result"] != "ok" and level["what"] == "SET_LOGLEVEL"
    assert (refused["who"], refused["result"]) == ("client c", "not permitted")
    log = cluster.sheep[0].log_tail(1 << 20)
    assert "a\\u001b[2J\n  b" in log and "\x1b" not in log


@pytest.mark.slow
def test_names_on_a_terminal(scene):
    """A terminal gets no control character of a name, a tag or a message. JSON has the exact name."""
    name = "t\x1b]0;x\x07\r\n\u202e"
    scene.cluster.dog("vdi", "create", name, "1M")
    scene.cluster.dog("vdi", "snapshot", "-s", "\x1b[2J", name)
    shown = b""
    for words in (("list",), ("list", "--json"), ("tree",), ("create", name, "1M")):
        ours, theirs = os.openpty()
        tty.setraw(theirs)
        environment = {**os.environ, "SHEEPDOG_DOG_ADDR": scene.cluster.address(), "SHEEPDOG_CERTIFICATE": ""}
        with subprocess.Popen(
            run_python("sheepdog_cli.dog", "vdi", *words), env=environment, stdout=theirs, stderr=theirs
        ):
            os.close(theirs)
            with suppress(OSError):  # at the end
                while data := os.read(ours, 4096):
                    shown += data
        os.close(ours)

    assert rb"t\u001b]0;x\u0007\u000d\u000a\u202e" in shown
    assert re.sub("\n|\x1b\\[[01]m", "", shown.decode()).isprintable()
    assert name in {row["name"] for row in json.loads(scene.cluster.dog("vdi", "list", "--json").stdout)}
