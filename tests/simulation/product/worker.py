"""The process behind a ``Runner``: it forks for each plan, and the simulated operating system takes that child over."""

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

from sheepdog import plugins

from . import planted, tuning
from .marks import LogReader
from .raft_watch import RaftWatch
from .runner import Outcome
from .scenario import Scenario
from .system import files
from .system.install import install
from .system.kernel import kernel
from .world import World

CPU_S_MAX = 200  # catches a loop without end
PRELOADED = (
    "sheepdog.daemon", "sheepdog.toolkit.filestore", "sheepdog_cluster_raft", "sheepdog_frontend_nbd",
    "sheepdog_redundancy_ec", "sheepdog_store_packs",
)  # fmt: skip


def preload():
    """Imports what the nodes need, so that no run pays for it, and so that ``install`` sees those modules."""
    for name in PRELOADED:
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            if not module.name.endswith(".testing"):
                importlib.import_module(module.name)
    for kind, name in (("cluster", "raft"), ("frontend", "nbd"), ("store", "packs"), ("store", "plain")):
        plugins.load(kind, name)
    plugins.make_transport("tcp")
    plugins.installed_redundancies()
    plugins.installed_modules()
    tuning.prepare()


def simulate(plan):
    """Runs the plan in this process, which is of no other use afterwards."""
    began_s, outcome = time.process_time(), Outcome(plan)
    gc.freeze()
    gc.disable()  # a run is short, and finalizers would run in arbitrary threads
    install(plan.seed)
    tuning.tune(plan)
    files.Cache.misses = plan.cache_misses
    world = World(plan)
    sys.stdout = sys.stderr = reader = LogReader(world)
    sys.unraisablehook = lambda report: kernel.fail(report.exc_value)
    logging.root.handlers[:] = [reader]
    logging.root.setLevel(os.environ.get("SHEEPDOG_SIMULATION_LOG", "INFO"))
    RaftWatch(world)
    if plan.planted:
        getattr(planted, plan.planted)()
    try:
        kernel.run(world.operator.spawn(Scenario(world).run))
    except BaseException as error:
        outcome.failure = _describe(error)
    outcome.history, outcome.lines, outcome.marks = world.history, world.lines, +kernel.marks
    outcome.digest = hashlib.sha256(repr((world.lines, kernel.events)).encode()).hexdigest()[:12]
    outcome.virtual_s, outcome.cpu_s = kernel.now, time.process_time() - began_s
    return outcome


def _describe(error):
    first = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    if type(error) is AssertionError and "/product/" in traceback.extract_tb(error.__traceback__)[-1].filename:
        return str(error)
    return f"{type(first).__name__}: {first}\n{''.join(traceback.format_exception(error))}"


def _out_of_time(_, frame):
    stack = "".join(traceback.format_stack(frame))
    kernel.fail(TimeoutError(f"the run needs more than {CPU_S_MAX} s of CPU time\n{stack}"))
    raise SystemExit


def _fork(plan):
    """The pickled outcome."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            signal.signal(signal.SIGXCPU, _out_of_time)
            resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, 2 * CPU_S_MAX))
            with open(writer, "wb") as pipe:
                pickle.dump(simulate(plan), pipe)
        except BaseException:
            traceback.print_exc(file=sys.__stderr__)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        data = pipe.read()
    _, status = os.waitpid(pid, 0)
    return data or pickle.dumps(Outcome(plan, f"the simulation has crashed with status {status}"))


def main():
    preload()
    while sys.stdin.buffer.peek():
        sys.stdout.buffer.write(_fork(pickle.load(sys.stdin.buffer)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
