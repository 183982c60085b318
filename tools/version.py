#!/usr/bin/env python3
"""tools/version.py VERSION: all distributions of the checkout, ``sheep`` and ``dog`` have this version."""

import re
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
DEPLOY = CHECKOUT / "integrations" / "csi" / "deploy"
OWN = r"sheepdog-[a-z-]+"


def change(version: str) -> None:
    """The files say the new version, also where one distribution asks for another."""
    code = CHECKOUT / "core" / "src" / "sheepdog" / "__init__.py"
    text = code.read_text(encoding="utf-8")
    code.write_text(re.sub(r'(?m)^__version__ = "[^"]*"', f'__version__ = "{version}"', text), encoding="utf-8")
    places = ("c*", "plugins/*", "integrations/*")
    for path in (path for place in places for path in CHECKOUT.glob(f"{place}/pyproject.toml")):
        text = path.read_text(encoding="utf-8")
        text = re.sub(r'(?m)^version = "[^"]*"', f'version = "{version}"', text)
        text = re.sub(rf'"({OWN})==[^"]*"', rf'"\1=={version}"', text)
        path.write_text(text, encoding="utf-8")
    for path in (DEPLOY / "chart" / "Chart.yaml", DEPLOY / "kubernetes.yaml"):
        text = path.read_text(encoding="utf-8")
        text = re.sub(r'(?m)^(version|appVersion): "[^"]*"', rf'\1: "{version}"', text)
        path.write_text(re.sub(r'"sheepdog:[^"]*-1"', f'"sheepdog:{version}-1"', text), encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 2 or re.fullmatch(r"\d+(\.\d+)+((a|b|rc|\.dev|\.post)\d+)?", sys.argv[1]) is None:
        sys.exit("usage: tools/version.py VERSION, for example 1.2.0")
    change(sys.argv[1])
