"""What ``native/stripes.c`` offers."""

from sheepdog.contracts.store import Buffer

def gather(target: memoryview, stripes: Buffer, strips: int, strip_bytes: int, distance: int, /) -> None: ...
