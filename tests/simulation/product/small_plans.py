"""What the tests fix in a plan, so that its seeds are short."""

from .plan import ORDINARY, PLAIN, WITNESS

SEEDS = range(32)
THREE, TWO = (PLAIN,) * 3, (PLAIN, PLAIN, WITNESS)
SMALL = {"rounds": 1, "object_bytes": 1 << 20, "commands": ("snapshot",), "sequence": "", "volume": ORDINARY}
SMALL |= {"habits": (), "moments": (), "serves_s3": False}
