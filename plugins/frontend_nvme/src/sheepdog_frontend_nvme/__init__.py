"""Serves volumes by NVMe over TCP, with multipath: ``sheep --nvme [HOST:]PORT`` (docs/nvme.md)."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 3)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """An NVMe target with the options of ``sheep --nvme``.

    :raises ConfigError: the options are invalid.
    """
    # Imported late, so that a listing of plugins stays fast.
    from sheepdog_frontend_nvme.options import parse
    from sheepdog_frontend_nvme.server import NvmeFrontEnd

    return NvmeFrontEnd(parse(options))
