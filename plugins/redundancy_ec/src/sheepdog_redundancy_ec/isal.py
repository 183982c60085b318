"""The adapter to Intel ISA-L: the only module that knows where the library is and what types its functions have.

The wheel of pyeclib bundles the shared library for its own use. That layout is no interface of pyeclib, so the version
has an upper bound, and ``tests/test_isal.py`` fails when the library is no longer there.
pyeclib itself is not imported.
"""

from __future__ import annotations

import ctypes
import importlib.util
from pathlib import Path

SYSTEM_LIBRARY = "libisal.so.2"


def bundled_libraries() -> list[str]:
    """The paths of ISA-L inside the installed wheel of pyeclib; none if pyeclib is missing or was built from source."""
    spec = importlib.util.find_spec("pyeclib")
    if spec is None or spec.origin is None:
        return []
    return sorted(str(path) for path in (Path(spec.origin).parent.parent / "pyeclib.libs").glob("libisal*.so*"))


def open_library(path: str) -> ctypes.CDLL:
    """The library, with the types of ``ec_init_tables`` and ``ec_encode_data`` declared.

    :raises OSError: it cannot be loaded, or lacks these functions.
    """
    library = ctypes.CDLL(path)
    try:
        init_tables, encode_data = library.ec_init_tables, library.ec_encode_data
    except AttributeError as error:
        raise OSError(str(error)) from error
    init_tables.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p]
    encode_data.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int] + [ctypes.c_void_p] * 3
    init_tables.restype = encode_data.restype = None
    return library


def load() -> ctypes.CDLL:
    """The library in the wheel of pyeclib, or else that of the system.

    :raises OSError: there is none that works; the message has the reason for each.
    """
    reasons = []
    for path in (*bundled_libraries(), SYSTEM_LIBRARY):
        try:
            return open_library(path)
        except OSError as error:
            reasons.append(str(error))
    raise OSError("; ".join(reasons))
