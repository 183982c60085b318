"""Erasure coding: an object becomes d data shards and p parity shards, and any d of them can rebuild it.

The code is systematic Reed-Solomon over GF(2^8), byte for byte the one of the original (``galois`` builds its matrix).
Objects are cut into stripes of d units (``scheme``): stripes of 512 bytes as in the original, or units of the size that
core asks for. ISA-L, from the pyeclib wheel or from the system, does the arithmetic (``coders``).
"""

from __future__ import annotations

from sheepdog.api import RedundancyFactory, hookimpl
from sheepdog_redundancy_ec.scheme import ErasureFactory

SHEEPDOG_API = (1, 1)


@hookimpl
def sheepdog_redundancy() -> RedundancyFactory:
    """Erasure coding by ISA-L."""
    return ErasureFactory()
