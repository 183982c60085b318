"""Parts of ``dog vdi import`` and ``export`` that need no cluster."""

from __future__ import annotations

import io
import os
import threading
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepdog_cli.dog.images.contents import Chunk, FileContent, StreamContent
from sheepdog_cli.dog.images.saving import open_place, place_of
from sheepdog_cli.dog.images.streams import CannotRead, Stream
from sheepdog_cli.dog.images.targets import CannotWrite, FileTarget, StreamTarget
from sheepdog_cli.dog.images.zeros import STEP_BYTES, runs

KiB = 1024
PIECES = st.lists(st.tuples(st.integers(1, 3 * STEP_BYTES), st.sampled_from([0, 0, 7])), max_size=8)


def filled(pieces: list[tuple[int, int]]) -> bytes:
    return b"".join(bytes([value]) * length for length, value in pieces)


@settings(deadline=None)
@given(PIECES)
def test_zeros_are_left_out(pieces: list[tuple[int, int]]) -> None:
    """What is between the runs is zeros, and no whole step of a run is."""
    data = filled(pieces)
    rebuilt = bytearray(len(data))
    for begin, end in runs(data):
        rebuilt[begin:end] = data[begin:end]
        assert begin % STEP_BYTES == 0
        assert all(any(data[at : at + STEP_BYTES]) for at in range(begin, end, STEP_BYTES))

    assert rebuilt == data


@given(st.lists(st.integers(1, 40), max_size=6), st.integers(0, 60))
def test_looking_takes_nothing(reads: list[int], look: int) -> None:
    """Whatever was looked at is read afterwards, once."""
    data = bytes(range(100))
    stream = Stream(io.BytesIO(data))
    got = b""
    for count in reads:
        assert stream.peek(look) == data[len(got) : len(got) + look]
        got += stream.read(count)
        assert stream.position == len(got)

    assert got == data[: len(got)]


def test_chunks_of_a_file(tmp_path: Path) -> None:
    """Those that have data, and are not known; progress counts holes and known ones, too."""
    path = tmp_path / "disk"
    with path.open("w+b", buffering=0) as file:
        file.truncate(1000 * KiB)
        for at in (70 * KiB, 500 * KiB, 990 * KiB):
            file.seek(at)
            file.write(b"data")
        content = FileContent(file.fileno(), 1000 * KiB)
        chunks = list(content.chunks(64 * KiB, lambda offset: offset == 448 * KiB))

        assert chunks == [
            Chunk(64 * KiB, 64 * KiB, None, 128 * KiB),
            Chunk(960 * KiB, 40 * KiB, None, 872 * KiB),
        ]
        assert content.read(64 * KiB, 64 * KiB)[6 * KiB :][:4] == b"data"
        file.truncate(980 * KiB)
        with pytest.raises(CannotRead, match="truncated"):
            content.read(960 * KiB, 40 * KiB)


def test_chunks_of_a_stream() -> None:
    """One that ends before its time is no disk."""
    data = bytes(range(256)) * 10

    def chunks(size: int | None) -> list[Chunk]:
        stream = Stream(io.BytesIO(data))
        return list(StreamContent(stream, size, stream, 0).chunks(1000, lambda offset: offset == 1000))

    found = chunks(2560)
    assert [(chunk.offset, chunk.length, bytes(chunk.data or b"")) for chunk in found] == [
        (0, 1000, data[:1000]), (1000, 1000, b""), (2000, 560, data[2000:]),
    ]  # fmt: skip
    assert chunks(None) == found
    with pytest.raises(CannotRead, match="ends after 2560 bytes of 3000"):
        chunks(3000)


def test_streams_are_written_in_order() -> None:
    """The chunks are written in the order of their offsets, whichever arrives first; holes are zeros."""
    out = io.BytesIO()
    target = StreamTarget(out, 100)
    late = threading.Thread(target=target.write, args=(50, bytearray(b"b" * 10), 20))
    late.start()
    target.write(10, bytearray(b"a" * 10), 0)
    late.join()
    target.finish(60)

    assert out.getvalue() == bytes(10) + b"a" * 10 + bytes(30) + b"b" * 10 + bytes(40)


def test_what_a_device_had(tmp_path: Path) -> None:
    """Nothing of it is left where the disk has holes."""
    path = tmp_path / "device"
    path.write_bytes(b"x" * 100)
    with path.open("r+b", buffering=0) as file:
        target = FileTarget(file.fileno(), 90, clean=False)
        target.write(40, bytearray(b"a" * 10), 0)
        target.finish(50)

    assert path.read_bytes() == bytes(40) + b"a" * 10 + bytes(40) + b"x" * 10


@pytest.mark.parametrize(
    ("name", "asked", "kind", "packed"),
    [
        ("disk.qcow2", "", "qcow2", ""),
        ("DISK.VHD", "", "vpc", ""),
        ("disk", "", "raw", ""),
        ("web01.example.org", "", "raw", ""),
        ("disk.qcow2", "raw", "raw", ""),
        ("disk.img.gz", "", "raw", "gzip"),
        ("disk.zst", "", "raw", "zstd"),
        ("-", "VMDK", "vmdk", ""),
    ],
)
def test_formats(tmp_path: Path, name: str, asked: str, kind: str, packed: str) -> None:
    """By the option, else by the ending."""
    place = place_of(name if name == "-" else str(tmp_path / name), asked, force=False)

    assert (place.kind, place.packed) == (kind, packed)


@pytest.mark.parametrize(
    ("name", "asked"), [("disk.ova", ""), ("disk", "iso9660"), ("disk.qcow2.gz", ""), ("d.gz", "vdi")]
)
def test_formats_that_there_are_not(tmp_path: Path, name: str, asked: str) -> None:
    """A file with another content than its name says is refused."""
    with pytest.raises(CannotWrite):
        place_of(str(tmp_path / name), asked, force=False)


@pytest.mark.parametrize("name", ["disk.raw", "disk.raw.gz"])
def test_an_export_is_durable_before_it_replaces_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Otherwise a power cut leaves neither the old file nor the new one."""
    path, synced, fsync = tmp_path / name, [], os.fsync
    path.write_bytes(b"old")

    def spy(descriptor: int) -> None:
        if path.read_bytes() == b"old":
            status = os.fstat(descriptor)
            synced.append((status.st_ino, status.st_size))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", spy)
    with open_place(place_of(str(path), "", force=True), 512) as target:
        target.write(0, bytearray(b"new"), 0)
        target.finish(3)

    assert (path.stat().st_ino, path.stat().st_size) in synced
