"""``dog vdi write`` and files that contain a disk instead of being one."""

from __future__ import annotations

import io
import types

import pytest
from clusters import Cluster, MiB

from sheepdog.model.inode import InodeHeader
from sheepdog_cli.dog.images.containers import recognize


@pytest.fixture
def cluster() -> Cluster:
    """With the volume v of 4 MB."""
    made = Cluster()
    made.add_vdi(InodeHeader(name=b"v", vdi_size=4 * MiB, nr_copies=1, block_size_shift=22, snap_id=1, vdi_id=9))
    made.table[0x01] = made.table[0x03] = lambda header, data: (0, b"", b"")
    return made


@pytest.mark.parametrize(
    ("head", "name", "line"),
    [
        (b"QFI\xfb\0\0\0\3", "qcow2", "qemu-img convert -f qcow2 -O raw IMAGE IMAGE.raw && dog vdi write v <"),
        (b"KDMV\1\0\0\0", "vmdk", "qemu-img convert -f vmdk -O raw IMAGE"),
        (b"vhdxfile", "vhdx", "qemu-img convert -f vhdx -O raw IMAGE"),
        (b"<<< Oracle VM VirtualBox Disk Image >>>\n".ljust(64, b"\0") + b"\x7f\x10\xda\xbe", "vdi",
         "qemu-img convert -f vdi -O raw IMAGE"),
        (b"\x1f\x8b\x08\0", "gzip", "gzip -dc IMAGE | dog vdi write v"),
        (b"\xfd7zXZ\0", "xz", "xz -dc IMAGE | dog vdi write v"),
        (b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc IMAGE | dog vdi write v"),
    ],
)  # fmt: skip
def test_write_of_containers(cluster: Cluster, head: bytes, name: str, line: str) -> None:
    """Nothing is written, and the message has the line that writes the disk; ``--raw`` writes the file."""
    data = head + bytes(8 * MiB)  # also when the file is larger than the volume
    refused = cluster.dog("vdi", "write", "v", stdin=data)
    before = [opcode for opcode, _, _ in cluster.seen if opcode in (0x01, 0x03)]
    forced = cluster.dog("vdi", "write", "--raw", "v", stdin=data[:MiB])

    assert (refused.code, before) == (1, [])
    assert f"The input is a {name} file" in refused.stderr
    assert f"\n  {line}" in refused.stderr
    assert forced.code == 0
    assert data[:MiB] in [body for opcode, _, body in cluster.seen if opcode in (0x01, 0x03)]


def test_disks_are_no_containers() -> None:
    """Boot sectors, empty disks and short ones."""
    assert [recognize(head) for head in (b"", b"\xeb\x63\x90", bytes(72), b"QFI")] == [None] * 4


def test_no_more_is_read_than_asked_for(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a LENGTH, dog does not wait for a pipe that stays open after it."""
    asked = []

    class Pipe(io.BytesIO):
        def readinto(self, view: memoryview) -> int:  # type: ignore[override]
            asked.append(len(view))
            return super().readinto(view)

    monkeypatch.setattr("replay.io", types.SimpleNamespace(BytesIO=Pipe, TextIOWrapper=io.TextIOWrapper))

    assert cluster.dog("vdi", "write", "v", "0", "3", stdin=b"abcdef").code == 0
    assert sum(asked) == 3
