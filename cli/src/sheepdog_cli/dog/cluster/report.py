"""``dog cluster report``: one archive for a bug report, in whatever state the cluster is."""

from __future__ import annotations

import io
import os
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, BinaryIO

from typer import Argument, Option, Typer

from sheepdog.errors import SheepdogError
from sheepdog_cli.dog.cluster.redaction import Redactor
from sheepdog_cli.dog.cluster.report_parts import Missing, Parts, as_json, log_directories, of_cluster, of_host
from sheepdog_cli.dog.session import EXIT_EXISTS, EXIT_SYSTEM, Session, complain, fail, misuse
from sheepdog_cli.places import config_path, local_config, local_settings

TIMEOUT_S_MAX = 3600
FOLDER = "sheepdog-report"

app = Typer()


@app.command("report")
def report(
    session: Session,
    file: Annotated[str | None, Argument(metavar="<file>")] = None,
    directory: Annotated[
        list[str] | None,
        Option(metavar="path", help="take the logs from here, not from the configured directories; may be repeated"),
    ] = None,
    timeout: Annotated[int, Option(metavar="seconds", help="wait this long for each answer (default 60)")] = 60,
) -> None:
    """Write versions, configuration, health and logs to a .tar.gz, without secrets."""
    if not 1 <= timeout <= TIMEOUT_S_MAX:
        misuse(f"Invalid timeout {timeout}: use 1 to {TIMEOUT_S_MAX} seconds")
    path = file or time.strftime(f"{FOLDER}-%Y%m%dT%H%M%SZ.tar.gz", time.gmtime())
    try:
        output = open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115  closed below
    except FileExistsError:
        fail(f"{path} exists; remove it or name another file", EXIT_EXISTS)
    except OSError as error:
        fail(f"Cannot create {path}: {error.strerror}", EXIT_SYSTEM)
    try:
        with output:
            _write(output, _collect(session, directory, timeout))
    except BaseException as error:
        os.unlink(path)
        if isinstance(error, OSError):
            fail(f"Cannot write {path}: {error.strerror}", EXIT_SYSTEM)
        raise
    sys.stdout.write(f"Wrote {path}. It shows addresses and the names of volumes, so read it before you publish it.\n")


def _collect(session: Session, directories: list[str] | None, timeout_s: int) -> dict[str, str]:
    """The files of the report, without secrets. ``missing.txt`` says what could not be collected, and why."""
    complain(f"Collecting the report; a sheep that hangs delays it by about {timeout_s} s")
    redactor = Redactor()
    files, missing = {}, []
    try:
        beside, settings = local_settings()
    except ValueError as error:  # secrets cannot be found in a file that cannot be parsed, so none of it is copied
        beside, settings = "", {}
        missing.append(f"configuration.json: {error}")
    if local_config() is None:
        missing.append(f"configuration.json: there is no readable {config_path()}")
    elif not missing:
        files["configuration.json"] = as_json(redactor.settings(settings))
    parts: Parts = of_host(directories or log_directories(beside, settings), timeout_s) | of_cluster(session, timeout_s)
    with ThreadPoolExecutor(len(parts)) as threads:
        for name, outcome in {name: threads.submit(part) for name, part in parts.items()}.items():
            try:
                files[name] = outcome.result()
            except (Missing, SheepdogError) as error:
                missing.append(f"{name}: {error}")
    for line in missing:
        complain(f"Left out {line}")
    if missing:
        files["missing.txt"] = "\n".join(missing) + "\n"
    return {name: redactor.text(text) for name, text in files.items()}


def _write(output: BinaryIO, files: dict[str, str]) -> None:
    with tarfile.open(fileobj=output, mode="w:gz") as archive:
        for name, text in sorted(files.items()):
            data = text.encode(errors="backslashreplace")
            entry = tarfile.TarInfo(f"{FOLDER}/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
            archive.addfile(entry, io.BytesIO(data))
