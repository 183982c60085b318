"""What ``native/xts.c`` offers."""

from sheepdog.contracts.store import Buffer

def transform(key: bytes, sector_bytes: int, first: int, offset: int, data: Buffer, encrypt: bool, /) -> bytearray: ...
