"""Renders pages from templates. All values are escaped, unless a template says otherwise."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from importlib.resources import files
from typing import Any, Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from sheepdog.api import VolumeSpace, format_size, plural
from sheepdog_frontend_web.http import quoted
from sheepdog_frontend_web.names import shown

PACKAGE: Final = "sheepdog_frontend_web"
ASSETS: Final = {
    "page.css": "text/css; charset=utf-8",
    "page.js": "text/javascript; charset=utf-8",
    "icon.svg": "image/svg+xml",
}


class Renderer:
    """Makes pages. Its templates and assets were read when it was made."""

    def __init__(self) -> None:
        directory = files(PACKAGE) / "assets"
        self.assets = {name: (directory / name).read_bytes() for name in ASSETS}
        self._versions = {name: sha256(data).hexdigest()[:12] for name, data in self.assets.items()}
        self._environment = Environment(
            loader=PackageLoader(PACKAGE, "templates"), autoescape=True, undefined=StrictUndefined, auto_reload=False,
            trim_blocks=True, lstrip_blocks=True,
        )  # fmt: skip
        self._environment.filters |= {
            "shown": shown, "quoted": quoted, "size": format_size, "moment": moment, "ago": ago, "rate": rate,
            "percent": percent, "used": used, "figure": figure, "plural": partial(plural, grouped=True),
        }  # fmt: skip
        self._environment.globals |= {"asset": self._asset, "line": line}
        macros: Any = self._environment.get_template("macros.html").module  # Any: has the macros as attributes
        self._environment.globals |= {"icon": macros.icon, "bar": macros.bar}
        for name in self._environment.list_templates():
            self._environment.get_template(name)

    def page(self, template: str, **values: Any) -> bytes:  # Any: whatever the template shows
        """The page, or a part of one."""
        return self._environment.get_template(template).render(**values).encode("utf-8", "backslashreplace")

    def _asset(self, name: str) -> str:
        """The URL of an asset. It changes with the content, so browsers may cache it for ever."""
        return f"/{name}?{self._versions[name]}"


def used(size: int | None) -> str:
    """A size that may be small, nothing or unknown."""
    if size is None:
        return "?"
    return "0" if not size else f"{-(-size // 1024)} KB" if size < 1 << 20 else format_size(size)


def figure(space: VolumeSpace | None, field: str) -> str:
    """One of the two sizes of a volume, or a question mark if it is unknown."""
    return used(None if space is None else getattr(space, field))


def moment(seconds: float) -> str:
    """A time as dog writes it."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds)) if seconds else "unknown"


def ago(seconds: float, now: float) -> str:
    """How long that is ago, roughly."""
    passed = max(0.0, now - seconds)
    for unit, length in (("day", 86400), ("hour", 3600), ("minute", 60)):
        if passed >= length:
            return f"{plural(int(passed // length), unit)} ago"
    return "just now"


def rate(value: float) -> str:
    """Requests per second."""
    return f"{value:,.0f}" if value >= 10 or not value else f"{value:.1f}"


def percent(part: float, whole: float) -> int:
    """0 to 100; 0 of nothing is 0."""
    return round(100 * min(max(part / whole, 0), 1)) if whole else 0


def line(values: Sequence[float], top: float, count: int) -> Markup:
    """Points of a curve in a field of 100 by 30; the newest value is at the right border."""
    step = 100 / max(count - 1, 1)
    start = 100 - step * (len(values) - 1)
    points = (f"{start + step * at:.1f},{29 - 28 * value / (top or 1):.1f}" for at, value in enumerate(values))
    return Markup(" ".join(points))
