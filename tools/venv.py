"""Finds the packages of this checkout and installs them, for ``./demo`` and for tox. It needs only Python.

The packages are installed in place (``-e``), so an environment follows the sources. A stamp in the environment records
the ``pyproject.toml`` files, the C sources and the lock that were installed; nothing is installed again until one
changes. ``SHEEPDOG_LOCK`` names another lock, or /dev/null for none.
uv does the work where pip can install it, because it takes seconds instead of a minute.

``python -m tools.venv [--core] [--lowest]`` installs into the running environment, which is how tox.ini uses it.
"""

from __future__ import annotations

import argparse
import configparser
import hashlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
VENV = CHECKOUT / ".venv"
VENV_TOX = CHECKOUT / ".tox" / "runner"
LOCK = CHECKOUT / "constraints.txt"
PYTHON_MIN = (3, 14)
PYTHON_MIN_OF_CORE = (3, 11)  # Cinder imports core with its own Python
PYTHON_OF_CONDA = CHECKOUT / ".tox" / "python"
STANDARD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
UV_ENVIRONMENT = {"UV_NATIVE_TLS": "1", "UV_SYSTEM_CERTS": "1"}  # the system's certificates, by old and new name


def prepare_process() -> None:
    """This Python is new enough, and PATH names the directories of system tools even in an empty environment.

    Byte code is cached whatever the environment says, because a sheep that compiles everything needs twice the time to
    start. Ctrl-C ends programs even if a shell started this one in the background, where the signal is ignored.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    known = os.environ.get("PATH", "").split(":")
    os.environ["PATH"] = ":".join(
        [part for part in known if part] + [part for part in STANDARD_PATH.split(":") if part not in known]
    )
    if sys.version_info < PYTHON_MIN:
        newer = _newer_python()
        os.execv(newer, [newer, *getattr(sys, "orig_argv", ["", *sys.argv])[1:]])  # with -m, which argv lacks


def packages() -> list[Path]:
    """The distributions of this checkout: core first, then the command lines, then the plugins."""
    return [
        CHECKOUT / "core",
        CHECKOUT / "cli",
        *sorted(path.parent for path in CHECKOUT.glob("plugins/*/pyproject.toml")),
    ]


def pip_environment() -> dict[str, str]:
    """The variables with which pip follows the lock, also for build systems. A URL survives spaces in the path."""
    return dict.fromkeys(("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT"), _lock().as_uri())


def ensure_uv() -> Path:
    """Returns a Python that has uv, if pip can install it."""
    python = _make(VENV_TOX)
    _add_uv(python)
    return python


def ensure_demo() -> Path:
    """``.venv`` has the packages of the checkout; returns its Python."""
    python = _make(VENV)
    _install(python, "packages", [f"-e{package}" for package in packages()])
    return python


def discard_demo() -> None:
    """Removes ``.venv`` if ``./demo`` has made it, because tox refuses a directory that is not its own."""
    if (VENV / "packages.stamp").exists() and not (VENV / ".tox-info.json").exists():
        shutil.rmtree(VENV)


def tox(*words: str) -> int:
    """Runs tox, which is installed first if need be; returns its exit code."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(CHECKOUT / "tox.ini")
    python = _make(VENV_TOX)
    _install(python, "tox", config["tox"]["requires"].split())
    environment = {"SHEEPDOG_PYTHON": _fastest_python(), **UV_ENVIRONMENT, **os.environ}
    return subprocess.run([python, "-m", "tox", *words], cwd=CHECKOUT, env=environment, check=False).returncode


def _lock() -> Path:
    return Path(os.environ.get("SHEEPDOG_LOCK") or LOCK).absolute()


def _own_python() -> str:
    """The real file, because the user of a test's service may be unable to follow a link in root's home directory."""
    return os.path.realpath(sys.executable or "/proc/self/exe")  # without PATH, Python does not know its own name


def _is_new_enough(python: str | Path) -> bool:
    """Asks the interpreter, because pyenv has a program of that name also for a version that is not active."""
    words = [str(python), "-c", f"import sys; sys.exit(sys.version_info < {PYTHON_MIN})"]
    return shutil.which(python) is not None and subprocess.run(words, capture_output=True).returncode == 0


def _newer_python() -> str:
    """A Python that is new enough: one on the PATH, or else conda-forge's, which micromamba installs."""
    own = str(PYTHON_OF_CONDA / "bin" / "python")
    for name in (*(f"python3.{minor}" for minor in range(PYTHON_MIN[1], PYTHON_MIN[1] + 10)), own):
        if _is_new_enough(name):
            return str(shutil.which(name))
    wanted = ".".join(map(str, PYTHON_MIN))
    if shutil.which("micromamba"):
        print(f"installing Python {wanted} into {os.path.relpath(PYTHON_OF_CONDA, CHECKOUT)}", flush=True)
        words = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(PYTHON_OF_CONDA), "--override-channels"]
        if subprocess.run([*words, "--channel", "conda-forge", f"python={wanted}"]).returncode == 0:
            return own
    sys.exit(
        f"Python {wanted} or newer is needed; this is {sys.version.split()[0]}. "
        f"Put python{wanted} on the PATH, or micromamba, which then installs it into this checkout."
    )


def _fastest_python() -> str:
    """The system's build of this version of Python if it can compile the C extensions, else the running one.

    Distributions optimise their builds. One from pyenv, for example, needs a fifth more time for the tests.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    if Path("/usr/bin", name).exists() and Path("/usr/include", name, "Python.h").exists():
        return f"/usr/bin/{name}"
    return _own_python()


def _fingerprint(requirements: Sequence[str]) -> str:
    digest = hashlib.sha256("\n".join(requirements).encode() + _lock().read_bytes())
    for package in packages():
        for path in (package / "pyproject.toml", *sorted(filter(Path.is_file, package.glob("native/*")))):
            digest.update(path.read_bytes())
    return digest.hexdigest()


def _has(python: Path, module: str) -> bool:
    return python.exists() and subprocess.run([python, "-c", f"import {module}"], capture_output=True).returncode == 0


def _make(venv: Path) -> Path:
    """The directory is a virtual environment with pip or uv; returns its Python."""
    python = venv / "bin" / "python"
    if _is_new_enough(python) and (_has(python, "uv") or _has(python, "pip")):
        return python
    tried = []
    for interpreter in dict.fromkeys([_own_python(), "/usr/bin/python3"]):
        if not _is_new_enough(interpreter):
            continue
        shutil.rmtree(venv, ignore_errors=True)
        done = subprocess.run([interpreter, "-m", "venv", str(venv)], capture_output=True, text=True, check=False)
        if done.returncode == 0 and _has(python, "pip"):
            return python
        tried.append(f"{interpreter}: {(done.stderr or done.stdout).strip()}")
    sys.exit(f"cannot make {venv} (Debian: apt-get install python3-venv)\n" + "\n".join(tried))


def _pip(python: Path, *requirements: str, silent: bool = False) -> bool:
    """Whether pip has installed the requirements."""
    words = [str(python), "-m", "pip", "--disable-pip-version-check", "install", "--quiet", *requirements]
    environment = {**os.environ, **pip_environment()}
    return subprocess.run(words, cwd=CHECKOUT, env=environment, capture_output=silent, check=False).returncode == 0


def _add_uv(python: Path) -> None:
    if not _has(python, "uv"):
        _pip(python, "uv", silent=True)


def _install(python: Path, name: str, requirements: Sequence[str], *, lowest: bool = False) -> None:
    """The environment of ``python`` has the requirements. ``name`` is that of their stamp."""
    stamp, wanted = python.parents[1] / f"{name}.stamp", _fingerprint(requirements)
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"installing {name} into {os.path.relpath(stamp.parent, CHECKOUT)}", flush=True)
    uv = [str(python), "-m", "uv", "pip", "install", "--quiet", "--python", str(python)]
    uv += [f"--constraints={_lock().as_uri()}", f"--build-constraints={_lock().as_uri()}"]
    if lowest:  # without --upgrade, uv keeps a version that is installed already
        uv += ["--resolution", "lowest-direct", "--upgrade"]
    _add_uv(python)
    environment = {**UV_ENVIRONMENT, **os.environ}
    done = subprocess.run([*uv, *requirements], cwd=CHECKOUT, env=environment, capture_output=True, text=True)
    if done.returncode != 0:
        if lowest or not _has(python, "pip"):
            sys.exit(f"uv cannot install {name}:\n{done.stderr}")
        print(f"uv could not: {done.stderr.strip().splitlines()[:1]}; trying pip", flush=True)
        if not _pip(python, *requirements):
            sys.exit(f"pip cannot install {name}; its message is above")
    stamp.write_text(wanted)


def main() -> None:
    """The running environment has the packages of the checkout and the plugin of the guide, with all their extras."""
    import tomllib  # here, because an older Python imports this module to look for a newer one

    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--core", action="store_true", help="install only core")
    parser.add_argument("--lowest", action="store_true", help="choose the lowest versions that the packages allow")
    arguments = parser.parse_args()
    chosen = packages()[:1] if arguments.core else [*packages(), CHECKOUT / "examples" / "store_sqlite"]
    requirements = []
    for package in chosen:
        project = tomllib.loads((package / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        extras = ",".join(project.get("optional-dependencies", ()))
        requirements.append(f"-e{package}[{extras}]" if extras else f"-e{package}")
    _install(Path(sys.executable), "tested-packages", requirements, lowest=arguments.lowest)


if __name__ == "__main__":
    main()
