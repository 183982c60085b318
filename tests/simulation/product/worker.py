"""The process behind a ``Runner``. A child builds each cluster, and a copy of that child runs each plan on it."""

import gc
import hashlib
import importlib
import logging
import os
import pickle
import pkgutil
import resource
import signal
import sys
import time
import traceback
from contextlib import closing
from functools import cache, partial

from sheepdog import plugins

from ...mutations.probes import Probes
from . import planted, tuning
from .children import Child, ChildError, end_with_parent
from .marks import LogReader
from .moments import Moments
from .plan import SEEDS_PER_CLUSTER
from .rules import Rules
from .runner import Outcome
from .scenario import Scenario
from .system import files
from .system.install import install
from .system.kernel import kernel
from .world import World

CPU_S_MAX = 200  # catches a loop without end
PRELOADED = (
    "sheepdog.daemon", "sheepdog.encryption", "sheepdog.toolkit.filestore", "sheepdog_cluster_raft",
    "sheepdog_frontend_http", "sheepdog_frontend_nbd", "sheepdog_redundancy_ec", "sheepdog_store_packs",
)  # fmt: skip


def preload():
    """Imports what the nodes need, so that no run pays for it, and so that ``install`` sees those modules."""
    for name in PRELOADED:
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            if not module.name.endswith(".testing"):
                importlib.import_module(module.name)
    for kind, name in (("cluster", "raft"), ("frontend", "nbd"), ("store", "packs"), ("store", "plain")):
        plugins.load(kind, name)
    plugins.load("frontend", "http")
    plugins.make_transport("tcp")
    plugins.installed_redundancies()
    plugins.installed_modules()
    for name in ("sheepdog.management.encryption", "cryptography.hazmat.primitives.kdf.argon2"):
        importlib.import_module(name)
    tuning.prepare()


@cache
def _probes(paths):
    """They stay for the rest of this process, which does no harm to a run that does not ask for them."""
    probes = Probes(paths)
    if paths:
        probes.install()
    return probes


def build(cluster):
    """Takes this process over, and runs until the cluster is ready for the faults."""
    signal.signal(signal.SIGXCPU, _out_of_time)
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, 2 * CPU_S_MAX))
    if cluster.mutation:
        cluster.mutation.apply()
    gc.freeze()
    gc.disable()  # a run is short, and finalizers would run in arbitrary threads
    install(cluster.seed)
    tuning.tune(cluster)
    files.Cache.misses = cluster.cache_misses
    scenario = Scenario(world := World(cluster))
    sys.stdout = sys.stderr = reader = LogReader(world)
    sys.unraisablehook = lambda report: kernel.fail(report.exc_value)
    logging.root.handlers[:] = [reader]
    logging.root.setLevel(os.environ.get("SHEEPDOG_SIMULATION_LOG", "INFO"))
    if cluster.planted:
        getattr(planted, cluster.planted)()
    world.rules, world.moments = Rules(world), Moments(world)
    kernel.run(world.operator.spawn(scenario.build))
    return scenario


def finish(scenario, plan):
    world = scenario.world
    kernel.random.seed(f"faults {plan.seed}")
    kernel.run(world.operator.spawn(scenario.run, plan))
    failure = "" if kernel.failure is None else _describe(kernel.failure)
    digest = hashlib.sha256(repr((world.lines, kernel.events)).encode()).hexdigest()[:12]
    costs, reached = (kernel.now, time.process_time()), bytes(_probes(plan.probed).reached)
    return Outcome(plan, failure, world.history, world.lines, +kernel.marks, digest, *costs, reached)


def _describe(error):
    first = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    frames = traceback.extract_tb(error.__traceback__)
    if type(error) is AssertionError and (not frames or "/product/" in frames[-1].filename):
        return str(error)
    return f"{type(first).__name__}: {first}\n{''.join(traceback.format_exception(error))}"


def _out_of_time(_, frame):
    stack = "".join(traceback.format_stack(frame))
    kernel.fail(TimeoutError(f"the run needs more than {CPU_S_MAX} s of CPU time\n{stack}"))
    raise SystemExit


def _ask(child, plan):
    try:
        return child.ask(plan)
    except ChildError as error:
        return Outcome(plan, str(error))


def _finish_in_a_copy(scenario, plan):
    with closing(Child(lambda: scenario, finish)) as child:
        outcome = _ask(child, plan)
    outcome.cpu_s += time.process_time() / SEEDS_PER_CLUSTER
    return outcome


def main():
    end_with_parent()
    preload()
    cluster = builder = None
    while sys.stdin.buffer.peek():
        plan = pickle.load(sys.stdin.buffer)
        _probes(plan.probed)
        if plan.cluster != cluster:
            if builder is not None:
                builder.close()
            cluster, builder = plan.cluster, Child(partial(build, plan.cluster), _finish_in_a_copy)
        pickle.dump(_ask(builder, plan), sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
