"""What a command about one volume costs as the cluster gets more volumes and snapshots."""

from __future__ import annotations

import sys
from collections.abc import Callable
from statistics import median

from sheepdog.client.management import Client

from .product import Sheepdog
from .programs import cpu_s, wait_for
from .rows import MiB, markdown, significant

FEW = 50  # the first column has one in so many of the volumes
SNAPSHOTS = 4  # of each volume
GROUP = 200
REPEATS = 40
PAGE = 50


def measure(cluster: Sheepdog, count: int) -> str:
    """The table, with the median CPU time of all sheep for each command."""
    columns, made, counts = [], 0, (max(count // FEW, 1), count)
    with Client(f"unix:{cluster.data_directory(0)}/sock") as api:
        for wanted in counts:
            for first in range(made, wanted, GROUP):
                numbers = range(first, min(first + GROUP, wanted))
                group = [api.create_volume(f"other{number}", MiB) for number in numbers]
                for tag in range(SNAPSHOTS):
                    api.take_group_snapshot(group, f"s{tag}")
                print(f"{numbers.stop} volumes", file=sys.stderr)
            made = wanted
            wait_for(cluster.idle, "the servers did not become idle")
            columns.append(command_costs(api, cluster.pids(), cluster.network.host(1), f"probe{wanted}"))
    few, many = columns
    lines = [[name, *map(significant, (few[name], many[name], many[name] / few[name]))] for name in few]
    return markdown(["command", *(f"{number:,} volumes, CPU ms" for number in counts), "ratio"], lines, 1)


def command_costs(api: Client, pids: list[int], host: str, prefix: str, repeats: int = REPEATS) -> dict[str, float]:
    """The median milliseconds of these processes for each command. The volumes begin with ``prefix``."""
    commands: dict[str, Callable[[str], object]] = {
        "create a volume": lambda name: api.create_volume(name, MiB),
        "take a snapshot": lambda name: api.take_snapshot(name, "s"),
        "attach and detach": lambda name: (api.attach(name, host), api.detach(name, None)),
        f"list {PAGE} volumes": lambda _: api.page_of_volumes(limit=PAGE),
        f"list {PAGE} snapshots": lambda _: api.page_of_snapshots(limit=PAGE),
        "delete a snapshot": lambda name: api.delete_snapshot((name, "s")),
        "delete a volume": lambda name: api.wait(api.delete_volume(name)),
    }
    times: dict[str, list[float]] = {title: [] for title in commands}
    for number in range(repeats):
        for title, command in commands.items():
            began = cpu_s(pids)
            command(f"{prefix}-{number}")
            times[title].append((cpu_s(pids) - began) * 1e3)
    return {title: median(taken) for title, taken in times.items()}
