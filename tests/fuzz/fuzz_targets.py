"""Fuzz targets for the parsers that this project wrote.

A target takes any bytes. It may raise nothing: it catches the errors that its parser documents, and asserts what must
hold for the result. Where a format has a checksum, the target adds it, so that the fuzzer gets past it.

    python tests/fuzz/fuzz_targets.py TARGET CORPUS_DIRECTORY -max_total_time=300
"""

import asyncio
import atexit
import base64
import hashlib
import io
import json
import logging
import random
import shutil
import struct
import sys
import tempfile
import zlib
from array import array
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

if __name__ == "__main__":
    import atheris

    OURS = ["sheepdog", "sheepdog_cli", "sheepdog_backup", "sheepdog_frontend_http", "sheepdog_frontend_nbd"]
    OURS += ["sheepdog_frontend_nvme", "sheepdog_frontend_rest", "sheepdog_store_packs"]
    instrumented = atheris.instrument_imports(include=OURS)
else:
    instrumented = nullcontext()

with instrumented:
    import anyio
    import cbor2
    import management_targets
    from tests.support import nvme_host
    from tests.support.fakes.store import MemoryMedium, MemoryStore

    from sheepdog.api import (
        ChapSecret,
        ConfigError,
        HostSecrets,
        HttpUser,
        InvalidParameters,
        ProtocolError,
        StoreOptions,
    )
    from sheepdog.contracts.store import ShardKey
    from sheepdog.daemon.data.storage import journal_files
    from sheepdog.encryption import keyslots, luks
    from sheepdog.model import backup, journal_entry
    from sheepdog.testing.fakes.host_paths import MemoryHostPaths
    from sheepdog.testing.fakes.volumes import MemoryVolumes
    from sheepdog.testing.kits.store import get
    from sheepdog.toolkit.filestore.store import FileStore
    from sheepdog.toolkit.filestore.store import Layout as FileLayout
    from sheepdog.toolkit.net.fastcgi import FastCgi
    from sheepdog.wire.codec import request_decoder, response_decoder
    from sheepdog_backup.manifests import Backup
    from sheepdog_backup.vault import Damaged
    from sheepdog_cli.sheep.setup.token import PREFIX, Token
    from sheepdog_frontend_http import signature, xmltext
    from sheepdog_frontend_http.http import Malformed, Request
    from sheepdog_frontend_http.s3_errors import S3Error
    from sheepdog_frontend_nbd.connection import Connection
    from sheepdog_frontend_nbd.negotiation import Negotiation
    from sheepdog_frontend_nvme import admission, options
    from sheepdog_frontend_nvme.target import Target
    from sheepdog_store_packs import log_format, records, replay
    from sheepdog_store_packs.changes import Batch, BlockChange, Kind
    from sheepdog_store_packs.layout import Layout, Name
    from sheepdog_store_packs.log import WriteLog
    from sheepdog_store_packs.offline import PackedDisk
    from sheepdog_store_packs.stamps import Stamp
    from sheepdog_store_packs.store import PackedStore

TARGETS = {}
"""Name -> (target, valid inputs to start from)."""


def target(*seeds):
    def register(function):
        TARGETS[function.__name__] = (function, seeds)
        return function

    return register


def feed(get_buffer, received, data, piece):
    while data:
        buffer = get_buffer(-1)
        count = min(len(buffer), len(data), piece)
        assert count
        buffer[:count] = data[:count]
        received(count)
        data = data[count:]


def header(flags, length):
    return struct.pack("<BBHIII32x", 2, 3, flags, 1, 7, length)


@target(b"\x07" + header(0, 512) + header(1, 4) + b"data", b"\xff" + header(1, 70_000) + bytes(100))
def wire(data):
    """The frames of a stream do not depend on how it was cut into packets."""

    def decode(decoder, piece):
        frames = []
        feed(decoder.get_buffer, lambda count: frames.extend(decoder.received(count)), data[1:], piece)
        return [(frame.opcode, frame.id, bytes(frame.body)) for frame in frames]

    def refusing(body_bytes_max):
        return request_decoder(body_bytes_max, wanted=lambda request: request.id % 2 == 0)

    for make in (request_decoder, refusing, response_decoder):
        with suppress(ProtocolError):
            assert decode(make(100_000), len(data)) == decode(make(100_000), 1 + sum(data[:1]))


def option(code, data=b""):
    return struct.pack(">QII", 0x49484156454F5054, code, len(data)) + data


DISK = b"\0\0\0\4disk"


@target(
    b"\xff\0\0\0\3" + option(3) + option(8) + option(10, DISK + b"\0\0\0\1\0\0\0\5base:") + option(7, DISK + b"\0\0"),
    b"\x03\0\0\0\1" + option(5) + option(6, DISK + b"\0\1\0\2") + option(1, b"disk@1"),
)
def nbd_negotiation(data):
    """No input makes a connection raise, or log an unexpected failure."""

    async def negotiate():
        volumes, tasks = MemoryVolumes(), []
        volumes.create("disk", 1 << 16)
        ignore = dict.fromkeys(("write", "close", "abort", "pause_reading", "resume_reading"), lambda *_: None)
        channel = SimpleNamespace(**ignore, congested=False, remote="a:1", local="b:1", is_there=lambda: True)
        connection = Connection(channel, lambda _: None)
        Negotiation(connection, volumes, tasks.append, read_only=False, start_tls=None, tls_missing=False)
        piece = 1 + sum(data[:1])
        for at in range(1, len(data), piece):
            feed(connection.get_buffer, connection.buffer_updated, data[at : at + piece], piece)
            while tasks:
                await tasks.pop(0)()
        connection.closed(None)

    with mock.patch.object(logging.Logger, "exception", side_effect=AssertionError("an unexpected failure")):
        asyncio.run(negotiate())


def capsule(opcode, nsid, *dwords, data=b"", length=0):
    return nvme_host.pdu(4, nvme_host.entry(opcode, 1, nsid, dwords, len(data) or length, in_capsule=bool(data)), data)


def nvme_start(subsystem, queue, controller):
    names = struct.pack("<16xH238x256s256s256x", controller, subsystem.encode(), nvme_host.HOST_NQN.encode())
    return struct.pack("<BBBBI120x", 0, 0, 128, 0, 128) + capsule(0x7F, 1, queue << 16, 31, data=names)


CHAP = (0xE9010100, 80)
ENABLE = capsule(0x7F, 0, 0, 0x14, 1)


@target(
    b"\0" + nvme_start(nvme_host.DISCOVERY_NQN, 0, 0xFFFF) + ENABLE + capsule(2, 0, 0x70, length=4),
    b"\1"
    + capsule(0x7F, 5, *CHAP, data=struct.pack("<6xBBBxBB30s30s", 0, 1, 1, 1, 1, b"\1", b""))
    + capsule(0x7F, 6, *CHAP, length=80)
    + capsule(0x7F, 5, *CHAP, data=b"\1\2\0\0\0\0\x20" + bytes(73)),
    b"\2" + capsule(6, 1, 0, length=4096) + capsule(2, 0, 0x0C, length=4)
    + capsule(9, 0, 0x0B, 0x900) + capsule(0x0C, 0),
    b"\3" + capsule(2, 1, length=512) + capsule(9, 1, 0, 4, data=bytes(16)) + capsule(1, 1, length=512)
    + nvme_host.pdu(6, struct.pack("<HHII4x", 1, 1, 0, 512), bytes(512)),
)  # fmt: skip
def nvme(data):
    """No input makes a new, an authenticating, an admin or an I/O connection raise, or leave anything open."""
    stage, piece = sum(data[:1]) % 4, 61 + sum(data[:1]) // 4
    volumes, controllers, queues = MemoryVolumes(), {}, []
    volumes.create("disk", 1 << 16, object_bytes=1 << 12)
    paths = MemoryHostPaths(volumes)
    subsystem = paths.attach("disk", nvme_host.HOST_NQN)
    if stage == 1:
        paths.secrets[nvme_host.HOST_NQN] = HostSecrets(ChapSecret(bytes(32)))

    def connect(target, first):
        ignore = dict.fromkeys(("write", "close", "abort", "pause_reading", "resume_reading"), lambda *_: None)
        channel = SimpleNamespace(**ignore, congested=False, remote="a:1", local="b:1", is_there=lambda: True)
        queues.append(admission.Connection(target, controllers, channel, lambda _: None, lambda _: None).queue)
        feed(queues[-1].get_buffer, queues[-1].buffer_updated, first, 1 << 20)

    async def talk():
        context = SimpleNamespace(batch=nullcontext(), services=SimpleNamespace(random=random.Random(1)))
        async with anyio.create_task_group() as tasks:
            target = Target(options.parse("0"), context, paths, tasks)
            connect(target, (nvme_start(subsystem, 0, 0xFFFF) + ENABLE) * bool(stage))
            while stage > 1 and not all(one.accepts_queue(1) for one in controllers.values()):
                await anyio.sleep(0)
            if stage == 3:
                connect(target, nvme_start(subsystem, 1, *controllers))
            for at in range(1, len(data), piece):
                feed(queues[-1].get_buffer, queues[-1].buffer_updated, data[at : at + piece], piece)
                await anyio.sleep(0)
            for queue in queues:
                queue.closed(None)
        assert not (volumes.open_count or controllers or paths.paths)

    with mock.patch.object(logging.Logger, "exception", side_effect=AssertionError("an unexpected failure")):
        asyncio.run(talk())


target(*management_targets.COMMANDS)(management_targets.management)
target(*management_targets.REQUESTS)(management_targets.rest)


def luks_seed(kdf):
    area = {"offset": "32768", "size": "4096", "encryption": "aes-xts-plain64", "key_size": 64}
    slot = {"key_size": 64, "af": {"type": "luks1", "stripes": 8, "hash": "sha256"}, "area": area, "kdf": kdf}
    segment = {"type": "crypt", "offset": "65536", "iv_tweak": "0", "encryption": keyslots.CIPHER, "sector_size": 512}
    digest = {"keyslots": ["0"], "segments": ["0"], "hash": "sha256", "iterations": 1, "salt": "AAAA", "digest": "AAAA"}
    return json.dumps({"keyslots": {"0": slot}, "segments": {"0": segment}, "digests": {"0": digest}}).encode()


@target(
    luks_seed({"type": "pbkdf2", "hash": "sha256", "iterations": 1, "salt": "AAAA"}),
    luks_seed({"type": "argon2id", "time": 1, "memory": 8, "cpus": 1, "salt": "A" * 16}),
)
def luks_header(data):
    """A header, as JSON or as it is stored, is understood or refused, and so are its key slots."""
    fields = luks.FIELDS.pack(luks.MAGICS[0], 2, luks.COPY_BYTES, 1, b"", b"sha256", b"", b"", b"sheepdog", 0, b"")
    copy = bytearray((fields.ljust(4096, b"\0") + data).ljust(luks.COPY_BYTES, b"\0")[: luks.COPY_BYTES])
    copy[448:480] = hashlib.sha256(copy).digest()
    cheap = mock.patch.multiple(keyslots, ARGON2_KIB_MAX=64, ARGON2_PASSES_MAX=2, PBKDF2_ITERATIONS_MAX=10)
    for head in (data, copy):
        with cheap, suppress(InvalidParameters):
            found = luks.Header.read(head)
            if found is None:
                continue
            assert len(found.mark) == 32 and found.payload_bytes(1 << 30) >= 0
            assert len(found.cipher(bytes(range(64))).decrypt(0, bytes(512))) == 512
            for slot in found.slots():
                length = found.area(slot)[1]
                if length <= 4096:
                    found.open(slot, bytes(length), b"passphrase")


MANIFEST = {"name": "a", "run": "r", "snapshot": "s", "time": 1.5, "size": 9, "object": 4096, "redundancy": "3"}


@target(
    b"".join(backup.write_backup([backup.BackupRecord(1, 512, b"data")])),
    json.dumps(MANIFEST | {"used": 1, "settings": {"a": "b"}, "groups": 1, "lists": {"0": "ab" * 32}}).encode(),
)
def backup_records(data):
    """The stream of 'dog vdi backup' survives a round trip, and the manifest of 'dog backup' is read or refused."""
    with suppress(ProtocolError):
        records = list(backup.read_backup(io.BytesIO(data).read))
        assert list(backup.read_backup(io.BytesIO(b"".join(backup.write_backup(records))).read)) == records
    try:
        fields = json.loads(data)
    except ValueError, RecursionError:
        return
    if isinstance(fields, dict):
        with suppress(Damaged):
            Backup.read(SimpleNamespace(read_fields=lambda _: fields), "file")


SCOPE = b"key/19700101/r/s3/aws4_request"


@target(
    b"/b/k\nuploads\nx-amz-date:19700101T000000Z\nauthorization:AWS4-HMAC-SHA256 Credential=%s,SignedHeaders=host,"
    b"Signature=00" % SCOPE,
    b"/b/k\nX-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=%s&X-Amz-SignedHeaders=host&X-Amz-Expires=9&"
    b"X-Amz-Date=19700101T000000Z&X-Amz-Signature=00" % SCOPE,
    b"/b/k\nacl\ndate:Thu, 01 Jan 1970 00:00:00 GMT\nauthorization:AWS key:AAAA",
    b"/b\n\ndate:Thu, 01 Jan 1970 00:00:00 GMT\nauthorization:AWS4-HMAC-SHA256 Credential=,SignedHeaders=,Signature=",
    b"/b/k\nAWSAccessKeyId=key&Expires=9&Signature=AAAA",
)
def s3_signature(data):
    """The lines are path, query and headers. Without the secret no request is accepted."""

    async def by_access_key(key):
        return HttpUser("user", "key", "secret", "s3") if key == "key" else None

    path, query, *lines = [*data.split(b"\n"), b""]
    headers = [line.partition(b":")[::2] for line in lines]
    scope = {"method": "GET", "raw_path": path, "query_string": query, "scheme": "http", "headers": headers}
    with suppress(S3Error, Malformed):
        try:
            signature.check(Request(scope, None), SimpleNamespace(by_access_key=by_access_key), 0.0).send(None)
        except StopIteration as done:
            accepted = done.value
        assert accepted is None


@target(b'<?xml version="1.0" encoding="UTF-8"?><s:Delete xmlns:s="x"><Object><Key>a&amp;</Key></Object></s:Delete>')
def s3_xml(data):
    """A document has the expected root, or is refused."""
    with suppress(S3Error):
        assert xmltext.parse(data, "Delete").tag == "Delete"


@target(
    b"\1\1\0\1\0\2\0\0\0\1\1\4\0\1\0\x2c\0\0\x0e\3REQUEST_METHODPUT\x0c\2DOCUMENT_URI/a\6\1HTTP_Ab"
    b"\1\4\0\1\0\0\0\0\1\5\0\1\0\1\0\0x\1\5\0\1\0\0\0\0"
)
def fastcgi(data):
    """Records are refused, or give a head that ends where the translation ends it."""
    with suppress(ProtocolError):
        translated = FastCgi(1000).received(data)
        assert not translated or translated.partition(b"\r\n\r\n")[0].endswith(b"\r\nconnection: close")


@target(cbor2.dumps({"cluster": "raft:a:1", "members": ["a:1"], "secret": "s", "authority": bytes(32)}))
def join_token(data):
    """A token, as text or as its payload, is refused or has fields of the right types."""
    told = len(data[:0xFFFF]).to_bytes(2, "big") + data[:0xFFFF]
    whole = base64.urlsafe_b64encode(told + hashlib.sha256(told).digest()[:4]).decode()
    for text in (data.decode("latin-1"), whole):
        with suppress(ConfigError):
            token = Token.parse(PREFIX + text)
            assert all(isinstance(word, str) for word in (token.cluster, *token.members, token.secret or ""))
            assert Token.parse(str(token)) == token


def entry(kind, **fields):
    packed = journal_entry.JournalEntry(journal_entry.JournalKind(kind), 1 << 32, **fields).pack()
    return bytes([len(fields.get("data", b""))]) + packed[4:24] + packed[32:60] + fields.get("data", b"")


@target(
    entry(0, data=b"new", create=True, size_bytes=4096) + entry(0, data=b"old", offset=9, checked=False) + entry(2),
    entry(0, create=True, size_bytes=4096, index=1)
    + entry(5, data=bytes(80), index=1)
    + entry(8)
    + entry(6)
    + entry(7),
)
def journal_replay(data):
    """A journal is replayed or refused. Each record of the input is a length, the fields of a head, and data."""
    file, rest = bytearray(), io.BytesIO(data)
    while len(fields := rest.read(49)) == 49:
        body = rest.read(fields[0])
        head = bytearray(struct.pack("<I20sQ28s448x", journal_entry.MAGIC, fields[1:21], len(body), fields[21:]))
        head[36:40] = bytes(4)
        head[36:40] = struct.pack("<I", zlib.crc32(body, zlib.crc32(head)))
        file += (head + body).ljust(journal_entry.entry_bytes(len(body)) - 4, b"\0")
        file += struct.pack("<I", journal_entry.END_MARKER)
    store = MemoryStore(StoreOptions(disks=("/disk",)), MemoryMedium(1 << 20))
    with tempfile.TemporaryDirectory() as directory, suppress(ConfigError):
        Path(journal_files.file_paths(directory)[0]).write_bytes(file + data)
        journal_files.replay(directory, store, block_size_shift=12, left=journal_files.Left())


ROW_NUMBERS = struct.Struct("<10qB")


@target(
    ROW_NUMBERS.pack(1, -1, 7, -1, 1, 1, 3 * 4096, 2, 0, 0, 16) + struct.pack("<2Q", 1 << 32, 2 << 32 | 1) + b"\1\0\2"
)
def pack_layout(data):
    """A row that passes as a layout names only its own slots. With a checksum, no other row passes for it."""
    if len(data) < ROW_NUMBERS.size:
        return
    *numbers, cut = ROW_NUMBERS.unpack_from(data)
    rest = data[ROW_NUMBERS.size :]
    fields = (*numbers, rest[:cut], rest[cut:])
    if (found := records.read_unchecked_shard(fields)) is not None:
        layout = Layout.of(found[1])
        assert len(layout.layers) << 12 >= layout.size and max(layout.layers, default=0) < len(layout.slots)
        assert layout.compacted().used == layout.row().used == found[1].used
        record = records.shard_record(*found)
        assert records.read_shard(record) == found
        assert records.read_shard((*record[:11], record[11] + b"\1", record[12])) is None


class Flat(FileLayout):
    def directory(self, oid):
        return ""

    def directories(self):
        return ("",)


def open_packs(disk):
    return PackedStore(FileStore(options := StoreOptions((str(disk),)), Flat()).disk_set, options)


@cache
def crashed_disk():
    """A disk with some shards in its index and more in the index's log, and their contents."""
    root = Path(tempfile.mkdtemp(prefix="sheepdog-fuzz-"))
    atexit.register(shutil.rmtree, root)
    contents = {ShardKey(1 << 32 | index): random.Random(index).randbytes(5000) for index in range(6)}
    for some in (list(contents)[:3], list(contents)[3:]):
        store = open_packs(root / "disk")
        store.follow(
            SimpleNamespace(thin=True, disks_for=lambda _: (), placement_oid=int, relatives=lambda vid: {vid: 0})
        )
        for key in some:
            store.create(key, contents[key], offset_bytes=0, size_bytes=5000, sparse=True, durable=True)
            store._disks.open[0].commit()
        shutil.rmtree(root / "crashed", ignore_errors=True)
        shutil.copytree(root / "disk", root / "crashed", ignore=shutil.ignore_patterns("*-shm", "reserve"))
        store.close()
    for path in (*root.glob("crashed/packs/*.pack"), root / "crashed/packs/log"):
        path.write_bytes(path.read_bytes()[: 1 << 17])
    return root / "crashed", contents


CHANGE = struct.Struct("<BIB")


@target(CHANGE.pack(0, 8191, 1), CHANGE.pack(0, 63, 4), CHANGE.pack(1, 60, 128) + CHANGE.pack(0, 4100, 255))
def pack_index(data):
    """Each record of the input changes one byte of the index or of its log. No shard is wrong, or lost unnoticed."""
    original, contents = crashed_disk()
    with tempfile.TemporaryDirectory() as directory:
        disk = Path(shutil.copytree(original, f"{directory}/disk"))
        files = {path: bytearray(path.read_bytes()) for path in (disk / "packs/index.db", disk / "packs/index.db-wal")}
        for which, at, bits in CHANGE.iter_unpack(data[: len(data) // CHANGE.size * CHANGE.size]):
            content = list(files.values())[which % 2]
            content[at % len(content)] ^= bits
        for path, content in files.items():
            path.write_bytes(content)
        with suppress(ConfigError):  # a newer format
            for key, version in PackedDisk(f"{disk}/packs").versions():
                assert version.read(0, version.size).data == contents[key]
            store = open_packs(disk)
            found = store.integrity.repairing(lambda: {key: get(store, key) for key in store.keys()})  # noqa: SIM118
            assert found.items() <= contents.items() and (found == contents or store.integrity.has_lost)
            store.close()


@target(Stamp(3, 2).pack(1)[:32])
def pack_stamp(data):
    """A stamp is read as it was written, and is not that of another pack."""
    if (stamp := Stamp.unpack(data, 1)) is not None:
        assert Stamp.unpack(stamp.pack(1), 1) == stamp and Stamp.unpack(stamp.pack(1), 2) is None


def log_seed():
    sums, slot = array("I", [7, 8]), 1 << 32 | 4096
    batch = Batch(
        {Name(1, -1): Layout(8192, 1, 1).row(), Name(2, -1, 3): None},
        {slot: records.Slot(1, 8192), slot + 8192: None},
        {1: 1, 2: None},
        {1: 20480},
    )
    batch.blocks = [BlockChange(kind, 1, slot, 0, 8192, sums) for kind in (Kind.INTENT, Kind.STORED, Kind.SUMS)]
    batch.blocks += [BlockChange(kind, 1, slot, 1, 0) for kind in (Kind.FLUSHED, Kind.PUNCH)]
    batch.blocks.append(BlockChange(Kind.DATA, 1, slot, 1, 4, sums[:1], b"data"))
    return b"".join(log_format.pack_batch(batch))


@target(CHANGE.pack(0, 0, 0) + log_seed(), CHANGE.pack(0, 4096 + 60, 1) + log_seed(), CHANGE.pack(1, 3, 1) + log_seed())
def pack_log(data):
    """The input changes one byte of the log or of its end, and has the entries of the middle one of three records.

    The reader returns only what was written, and reports it if a record is missing.
    """
    if len(data) < CHANGE.size:
        return
    (which, at, bits), bodies = CHANGE.unpack_from(data), [log_seed(), data[CHANGE.size :][:2000], log_seed()]
    with tempfile.TemporaryDirectory() as directory:
        with mock.patch.multiple("sheepdog_store_packs.log", LOG_BYTES=0, BYTES_MIN=16384), mock.patch("os.fsync"):
            log = WriteLog(directory, log_format.Header(5, 1, 0, False, False, b"boot"), None)
            assert all(log.append([body], len(body), 0, marked=False) for body in bodies)
            log._write_end(durable=False)
            log.close()
        written = log_format.read_log(directory)
        path = Path(directory, (log_format.FILE, log_format.END_FILE)[which % 2])
        content = bytearray(path.read_bytes())
        content[at % len(content)] ^= bits
        path.write_bytes(content)
        damaged = log_format.read_log(directory)

    def entries(found):
        return {(record.number, b"".join(log_format.pack_batch(record.batch))) for record in found.records}

    assert {(1, bodies[0]), (3, bodies[2])} <= entries(written) and entries(damaged) <= entries(written)
    for found in (written, damaged):
        assert found.damage or len(found.records) == len(bodies)
        assert replay.rows_of(found.records).end == 0 and 0 not in replay.unmarked(found.records)


if __name__ == "__main__":
    function, seeds = TARGETS[sys.argv.pop(1)]
    corpus = Path(sys.argv[1])
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    logging.disable(logging.WARNING)  # a simulation looks for errors
    logging.getLogger().addHandler(logging.NullHandler())
    atheris.Setup([*sys.argv, "-timeout=60", f"-artifact_prefix={corpus}-"], function)
    atheris.Fuzz()
