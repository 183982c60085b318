"""What a page of an S3 listing costs as a bucket grows, while two other sheep write.

An object takes 4 MiB on a disk, so the blocks are kept in memory and the requests go straight to the application. The
result is the number of blocks that the listing sheep reads, and its CPU time without that of the reads.

    python benchmarks/http_listing.py --keys 1000,10000,100000
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import time
from typing import Any

import anyio

from sheepdog.api import Services
from sheepdog.testing.fakes.hypervolumes import MemoryHypervolumes
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import SystemClock, ThreadExecutor
from sheepdog_frontend_http.accounts import Accounts
from sheepdog_frontend_http.options import parse
from sheepdog_frontend_http.server import Application
from sheepdog_frontend_http.users import Users

MISSED = 700  # changes between two listings of the sheep that is behind: more than the log holds


def sheep(storage: MemoryHypervolumes, rng: random.Random) -> Application:
    """The HTTP service of one more sheep."""
    services = Services(SystemClock(), random.Random(rng.random()), ThreadExecutor(), None)
    users = Users(MemoryVolumes(), services.clock)
    return Application(parse("s3,anonymous"), Accounts(storage.gateway(), services), users, services)


async def ask(application: Application, method: str, path: str, query: str = "") -> None:
    """One request without a body has succeeded."""

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b""}

    async def send(message: Any) -> None:
        if message.get("status", 200) != 200:
            raise RuntimeError(f"{method} {path}: {message['status']}")

    scope = {"method": method, "raw_path": path.encode(), "query_string": query.encode(), "scheme": "http"}
    await application({**scope, "headers": [(b"content-length", b"0")]}, receive, send)


async def measure(sizes: list[int], rounds: int) -> list[dict[str, Any]]:
    """A row for each size and state of the listing sheep, with the medians of the rounds."""
    rng, storage = random.Random(1), MemoryHypervolumes()
    writers, behind = [sheep(storage, rng), sheep(storage, rng)], sheep(storage, rng)
    await ask(writers[0], "PUT", "/box")
    keys: list[str] = []
    rows = []
    for size in sizes:
        while len(keys) < size:
            keys.append(f"{rng.getrandbits(64):016x}")
            await ask(writers[len(keys) // 50 % 2], "PUT", f"/box/{keys[-1]}")
        costs: dict[str, list[tuple[int, float]]] = {"cold": [], "behind": [], "next page": []}
        for _ in range(rounds):
            for step in range(MISSED):
                await ask(writers[step // 50 % 2], "PUT", f"/box/{rng.choice(keys)}")
            for state, lister in (("cold", sheep(storage, rng)), ("behind", behind), ("next page", behind)):
                start = rng.choice(sorted(keys)[: max(size - 1000, 1)])
                storage.calls.clear()
                began = time.process_time()
                await ask(lister, "GET", "/box", f"list-type=2&start-after={start}")
                costs[state].append((storage.calls.count("read"), 1000 * (time.process_time() - began)))
        for state, samples in costs.items():
            reads, cpu_ms = (statistics.median(column) for column in zip(*samples, strict=True))
            rows.append({"keys": size, "sheep": state, "reads": reads, "cpu_ms": round(cpu_ms, 1)})
    return rows


def main() -> None:
    """Prints a table, or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", default="1000,10000,100000", help="sizes of the bucket, ascending")
    parser.add_argument("--rounds", type=int, default=5, help="listings of each kind at each size")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    rows = anyio.run(measure, [int(size) for size in arguments.keys.split(",")], arguments.rounds)
    if arguments.json:
        print(json.dumps(rows))
        return
    print("| keys | listing sheep | blocks read | CPU |")
    for row in rows:
        print(f"| {row['keys']:,} | {row['sheep']} | {row['reads']:,.0f} | {row['cpu_ms']:,.0f} ms |")


if __name__ == "__main__":
    main()
