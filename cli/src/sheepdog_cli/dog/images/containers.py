"""Recognises files that are not raw disks: images in a format such as qcow2, and compressed data.

The first bytes identify them. A volume to which such a file is written unchanged does not boot.
"""

from __future__ import annotations

import shlex
from typing import NamedTuple

SIGNATURE_BYTES = 72  # covers all signatures


class Container(NamedTuple):
    """A file format. Its signature ``magic`` is at ``offset``, and the command ``unpack`` extracts the disk."""

    name: str
    magic: bytes
    unpack: str
    offset: int = 0


def _image(name: str, magic: bytes, offset: int = 0) -> Container:
    return Container(name, magic, f"qemu-img convert -f {name} -O raw", offset)


_KINDS = (
    _image("qcow2", b"QFI\xfb"),
    _image("qed", b"QED\0"),
    _image("vmdk", b"KDMV"),
    _image("vmdk", b"COWD"),
    _image("vmdk", b"# Disk DescriptorFile"),
    _image("vhdx", b"vhdxfile"),
    _image("vpc", b"conectix"),
    _image("vdi", b"\x7f\x10\xda\xbe", 64),
    Container("gzip", b"\x1f\x8b\x08", "gzip -dc"),
    Container("xz", b"\xfd7zXZ\0", "xz -dc"),
    Container("zstd", b"\x28\xb5\x2f\xfd", "zstd -dc"),
    Container("bzip2", b"BZh", "bzip2 -dc"),
    Container("zip", b"PK\x03\x04", "unzip -p"),
)


def recognize(head: bytes) -> Container | None:
    """The format of a file that begins with these bytes, or ``None`` for a raw disk."""
    return next((kind for kind in _KINDS if head[kind.offset :].startswith(kind.magic)), None)


def advice(kind: Container, path: str | None, write: str) -> str:
    """The shell command that extracts the disk from the file and writes it to a volume.

    :param path: of the file, if it is known.
    :param write: the command that writes a volume from its stdin.
    """
    source = shlex.quote(path or "IMAGE")
    if not kind.unpack.startswith("qemu-img"):
        return f"{kind.unpack} {source} | {write}"
    stem = (path or "IMAGE").removesuffix(f".{kind.name}")
    target = shlex.quote(f"{stem}.raw")
    return f"{kind.unpack} {source} {target} && {write} < {target}"
