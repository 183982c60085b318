"""The data structures that the Identify and Get Log Page commands return. Offsets are those of the specifications."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from struct import calcsize, pack, pack_into
from uuid import UUID

from sheepdog.api import subsystem_nqn
from sheepdog_frontend_nvme.protocol import (
    ANY_CONTROLLER,
    BLOCK_SHIFT,
    CAPSULE_DATA_BYTES_MAX,
    DISCOVERY_NQN,
    NAMESPACE_ID,
    QUEUE_ENTRIES_MAX,
    RANGE_BLOCKS_MAX,
    RANGES_MAX,
    VERSION,
)

IDENTIFY_BYTES = 4096
NAMESPACE_NOTICES, ANA_NOTICES, DISCOVERY_NOTICES = 1 << 8, 1 << 11, 1 << 31  # as supported, and as enabled by the host
ANA_GROUP = 1
DISCOVERY_LOG = 0x70
RECORD_BYTES = 1024  # of that log

_MODEL = "Sheepdog"
_FIRMWARE = "1"  # fixed, because all controllers of a subsystem must agree during an upgrade
_PAGE_BYTES = 4096
_ZEROES_PAGES_SHIFT = 11  # Write Zeroes should cover at most 8 MiB


def _structure(size: int, *fields: tuple[int, str, int | bytes]) -> bytes:
    """Zeros with each value at its offset, in its format of ``struct``."""
    data = bytearray(size)
    for offset, form, value in fields:
        pack_into(f"<{form}", data, offset, value)
    return bytes(data)


def _text(offset: int, form: str, text: str) -> tuple[int, str, bytes]:
    """An ASCII field, which is padded with spaces."""
    return offset, form, text.encode().ljust(calcsize(form))


def controller(volume: UUID | None, controller_id: int, transfer_max: int) -> bytes:
    """Identify Controller of a volume's subsystem, or of the discovery subsystem for ``None``."""
    common = (
        _text(4, "20s", "discovery" if volume is None else volume.hex),  # serial number
        _text(24, "40s", _MODEL),
        _text(64, "8s", _FIRMWARE),
        (77, "B", max((transfer_max // _PAGE_BYTES).bit_length() - 1, 0)),  # MDTS
        (78, "H", controller_id),
        (80, "I", VERSION),
        (111, "B", 2 if volume is None else 1),  # the type of the controller
        (261, "B", 0b100),  # LPA: log pages can be read at an offset
        (320, "H", 10),  # KAS: the keep-alive timer has a granularity of 1 s
        (514, "H", QUEUE_ENTRIES_MAX),  # MAXCMD
        (536, "I", 1 | 1 << 20 | 1 << 21),  # SGLS: with offsets into the capsule, and transport descriptors
        (768, "256s", (DISCOVERY_NQN if volume is None else subsystem_nqn(volume)).encode()),
    )
    if volume is None:
        return _structure(IDENTIFY_BYTES, *common, (92, "I", DISCOVERY_NOTICES))  # OAES
    return _structure(
        IDENTIFY_BYTES,
        *common,
        (76, "B", 0b1011),  # CMIC: several ports, several controllers, and ANA
        (92, "I", NAMESPACE_NOTICES | ANA_NOTICES),  # OAES
        (96, "I", 1),  # CTRATT: host identifiers have 128 bits
        (260, "B", 0b11),  # FRMW: one read-only slot
        (342, "B", 10),  # ANATT, in seconds
        (343, "B", 0b0100_0011),  # ANACAP: optimized and non-optimized; the group of a namespace never changes
        (344, "I", ANA_GROUP),  # ANAGRPMAX
        (348, "I", 1),  # NANAGRPID
        (512, "B", 0x66),  # SQES
        (513, "B", 0x44),  # CQES
        (516, "I", NAMESPACE_ID),  # NN
        (520, "H", 0b1100),  # ONCS: Dataset Management and Write Zeroes
        (525, "B", 0b111),  # VWC: any volume can be made write-back while it is open
        (540, "I", 1),  # MNAN
        (1792, "I", (64 + CAPSULE_DATA_BYTES_MAX) // 16),  # IOCCSZ
        (1796, "I", 1),  # IORCSZ
        (1803, "B", 1),  # MSDBD
    )


def command_set_limits() -> bytes:
    """Identify Controller for the NVM command set."""
    return _structure(
        IDENTIFY_BYTES, (1, "B", _ZEROES_PAGES_SHIFT), (3, "B", RANGES_MAX - 1), (4, "I", RANGE_BLOCKS_MAX)
    )


def namespace(volume: UUID, blocks: int) -> bytes:
    """Identify Namespace."""
    page = (_PAGE_BYTES >> BLOCK_SHIFT) - 1
    return _structure(
        IDENTIFY_BYTES,
        *((offset, "Q", blocks) for offset in (0, 8, 16)),  # size, capacity and utilization
        (24, "B", 1 << 4),  # NSFEAT: the preferred sizes are valid
        (30, "B", 1),  # NMIC: several controllers share it
        (33, "B", 1 << 3),  # DLFEAT: Write Zeroes can deallocate
        *((offset, "H", page) for offset in (64, 66, 68, 70)),  # preferred sizes and alignments
        (92, "I", ANA_GROUP),
        (104, "16s", volume.bytes),  # NGUID
        (130, "B", BLOCK_SHIFT),  # the only LBA format
    )


def namespace_list(after: int = 0) -> bytes:
    """The active namespaces with ids above ``after``. The log of changed namespaces has the same form."""
    return _structure(IDENTIFY_BYTES, (0, "I", NAMESPACE_ID if after < NAMESPACE_ID else 0))


def namespace_descriptors(volume: UUID) -> bytes:
    """The NGUID and the UUID of the namespace."""
    return b"".join(pack("<BB2x16s", kind, 16, volume.bytes) for kind in (2, 3)).ljust(IDENTIFY_BYTES, b"\0")


def health_log() -> bytes:
    """No warning, and all spare capacity."""
    return _structure(512, (3, "B", 100))


def firmware_log() -> bytes:
    """One active slot."""
    return _structure(512, (0, "B", 1), _text(8, "8s", _FIRMWARE))


def ana_log(changes: int, *, optimized: bool, groups_only: bool) -> bytes:
    """The state of the only ANA group."""
    members = b"" if groups_only else pack("<I", NAMESPACE_ID)
    return pack("<QH6xIIQB15x", changes, 1, ANA_GROUP, len(members) // 4, changes, 1 if optimized else 2) + members


def discovery_log(
    generation: int, records: Sequence[tuple[UUID, str]], ports: Mapping[str, int], offset: int, length: int
) -> bytes:
    """A part of the log that has a record for each pair of volume and portal. ``ports`` has the ids of the portals."""
    parts = []
    for index in range(offset // RECORD_BYTES, min(-(-(offset + length) // RECORD_BYTES), len(records) + 1)):
        if index:
            volume, portal = records[index - 1]
            parts.append(_discovery_record(volume, portal, ports[portal]))
        else:
            parts.append(_structure(RECORD_BYTES, (0, "Q", generation), (8, "Q", len(records))))
    return b"".join(parts)[offset % RECORD_BYTES :][:length].ljust(length, b"\0")


def _discovery_record(volume: UUID, portal: str, port_id: int) -> bytes:
    host, _, port = portal.rpartition(":")
    return _structure(
        RECORD_BYTES,
        (0, "B", 3),  # TCP
        (1, "B", 2 if ":" in host else 1),  # IPv6 or IPv4
        (2, "B", 2),  # an NVM subsystem
        (4, "H", port_id),
        (6, "H", ANY_CONTROLLER),
        (8, "H", QUEUE_ENTRIES_MAX),
        _text(32, "32s", port),
        (256, "256s", subsystem_nqn(volume).encode()),
        _text(512, "256s", host.strip("[]")),
    )
