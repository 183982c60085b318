"""What ``dog plugin new`` writes works as it is, on a machine that has Sheepdog and not this checkout."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from installing import Installation, copy_checkout, run

from sheepdog.plugins import KINDS


@pytest.mark.processes
@pytest.mark.installs
@pytest.mark.timeout(1500)
def test_new_plugins() -> None:
    """A plugin of each kind builds, is installed from its wheel, passes its kit, and serves a cluster of real sheep."""
    with tempfile.TemporaryDirectory(prefix="new-") as directory:  # short: the path of a Unix socket has a limit
        place = Path(directory)
        (place / "sheepdog").mkdir()
        installation = Installation(place / "venv")
        installation.install_wheels(copy_checkout(place / "sheepdog"))

        for kind in KINDS:
            run(installation.programs / "dog", "plugin", "new", kind, "mine", kind, cwd=place)
        installation.build_wheels("built", *(f"./{kind}" for kind in KINDS), cwd=place)
        wheels = [f"{wheel}[test]" for wheel in place.glob("built/*.whl")]
        installation.pip("install", "--quiet", "--find-links", "sheepdog/wheels", *wheels, cwd=place)

        listed = run(installation.programs / "dog", "plugin", "list", "-r", cwd=place)
        assert [f"{kind} mine sheepdog-{kind}-mine 0.1.0 ok" in listed for kind in KINDS] == [True] * len(KINDS)
        pytest_here = (installation.python, "-m", "pytest", "-q", "--import-mode=importlib", "--basetemp=tmp")
        tested = run(*pytest_here, "-rs", *KINDS, cwd=place)
        skipped = [line for line in tested.splitlines() if line.startswith("SKIPPED")]
        assert " passed" in tested and all("the store does not implement" in line for line in skipped), skipped
