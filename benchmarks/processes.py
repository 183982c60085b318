"""What several processes of one host (``sheep --processes``) cost and gain.

Three hosts with 1, 2 and 4 sheep each, three copies, ``-n``; eight guests over NBD, all at the address of the first
host::

    python benchmarks/processes.py --seconds 3

A sheep has one core at most, so a host can do ``processes x 1,000,000 / CPU`` requests of which it takes that CPU. The
rate itself says little where all of them share two cores.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from benchmarks import nbd_load  # noqa: E402  # found by the line above: this is a script and no package
from benchmarks.compare import program  # noqa: E402
from benchmarks.cpu import used_s  # noqa: E402

from sheepdog.testing.processes.sheep import ports_in_a_row  # noqa: E402

HOSTS = 3
GUESTS = 8
LOADS = (("read", 1), ("read", 16), ("write", 1), ("write", 16))


@contextmanager
def host(directory: Path, number: int, processes: int, port: int, nbd_port: int) -> Iterator[int]:
    """The process id of its command."""
    place = directory / f"host{number}"
    place.mkdir()
    command = [
        program("sheep"), "--processes", "-f", "-n", "-c", f"local:{directory}/cluster,timeout=30000",
        "-b", "127.0.0.1", "-y", "127.0.0.1", "-p", str(port), "-z", str(number), "--nbd", f"127.0.0.1:{nbd_port}",
        *(str(place / str(disk)) for disk in range(processes)),
    ]  # fmt: skip
    with open(place / "output", "wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        yield process.pid
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait()


def cpu_s(pids: list[int]) -> float:
    """Of these processes and their children so far."""
    children = (Path(f"/proc/{pid}/task/{pid}/children").read_text() for pid in pids)
    return used_s([*pids, *map(int, " ".join(children).split())])


def dog(port: int, *words: str) -> str:
    command = [program("dog"), *words, "-a", "127.0.0.1", "-p", str(port)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, stdin=subprocess.DEVNULL)
    return done.stdout if not done.returncode else ""


def measure(processes: int, seconds: float, size: int) -> None:
    """One line for each load."""
    with tempfile.TemporaryDirectory(prefix="processes-") as name, ExitStack() as stack:
        port = stack.enter_context(ports_in_a_row(HOSTS * (processes + 1)))
        nbd_port = port + HOSTS * processes
        pids = [
            stack.enter_context(host(Path(name), one, processes, port + one * processes, nbd_port + one))
            for one in range(HOSTS)
        ]
        deadline = time.monotonic() + 60
        while len(dog(port, "node", "list", "-r").splitlines()) < HOSTS * processes:
            if time.monotonic() > deadline:
                said = "".join(path.read_text() for path in sorted(Path(name).glob("host*/output")))
                raise SystemExit(f"{said}processes: the sheep do not find each other; above is what they said")
            time.sleep(0.1)
        dog(port, "cluster", "format", "-c", "3")
        for guest in range(GUESTS):
            dog(port, "vdi", "create", "-P", f"guest{guest}", str(size))
        for op, depth in LOADS:
            begin = cpu_s(pids)
            with ThreadPoolExecutor(GUESTS) as pool:
                reports = list(
                    pool.map(
                        lambda guest, op=op, depth=depth: nbd_load.fio(
                            f"nbd://127.0.0.1:{nbd_port}/guest{guest}", op, "random", 4096, depth, seconds, size
                        ),
                        range(GUESTS),
                    )
                )
            cpu_us = (cpu_s(pids) - begin) / sum(report.requests for report in reports) * 1e6
            rate = sum(report.per_second for report in reports)
            print(
                f"{processes:2} processes  {op:5} depth {depth:2}  {rate:7.0f} /s  {cpu_us:6.1f} us of CPU", flush=True
            )


def main() -> int:
    """The program."""
    parser = argparse.ArgumentParser(description="what several processes of one host cost and gain")
    parser.add_argument("--seconds", type=float, default=3.0, help="for each load")
    parser.add_argument("--processes", type=int, action="append", help="of each host; several times for several")
    parser.add_argument("--size", type=nbd_load.parse_size, default="64M", help="of each volume (default: 64M)")
    options = parser.parse_args()
    print(f"{os.cpu_count()} cores")
    for count in options.processes or (1, 2, 4):
        measure(count, options.seconds, options.size)
    return 0


if __name__ == "__main__":
    sys.exit(main())
