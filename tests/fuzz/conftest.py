"""Lets the tests import ``fuzz_targets``, which is also a program."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
