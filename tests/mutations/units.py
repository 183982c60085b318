"""Runs chosen tests in forked copies of an interpreter that has collected them once."""

import os
import pickle
import resource
import signal
import time
from multiprocessing import Pipe

import pytest
from _pytest.runner import runtestprotocol

PLAIN = "not slow and not processes and not service"
HANG_S = 30  # a test takes a few seconds at most


def in_a_copy(work, cpu_s):
    """Returns what ``work()`` returns, or None if it crashes or needs more CPU time."""
    results, result = Pipe(duplex=False)
    if not (pid := os.fork()):
        try:
            os.setpgid(0, 0)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            resource.setrlimit(resource.RLIMIT_CPU, (int(cpu_s), int(cpu_s)))
            result.send_bytes(pickle.dumps(work()))
        finally:
            os._exit(0)
    result.close()
    try:
        return pickle.loads(results.recv_bytes())
    except EOFError:
        return None
    finally:
        os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        results.close()


def _passes(item, following):
    signal.alarm(HANG_S)
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=following))


class Units:
    """The collected tests, by their ids."""

    def __init__(self, items):
        self.items = {item.nodeid: item for item in items}

    def survey(self, path, probes):
        """For each test of the file that passes, its CPU time and the probes that it reaches."""
        items = [item for name, item in self.items.items() if name.startswith(f"{path}::")]

        def work():
            probes.install()
            found = {}
            for item, following in zip(items, [*items[1:], None], strict=False):
                began_s, probes.reached[:] = time.process_time(), bytes(len(probes.reached))
                if _passes(item, following):
                    found[item.nodeid] = time.process_time() - began_s, bytes(probes.reached)
            return found

        return in_a_copy(work, 600) or {}

    def first_failure(self, mutation, names, cpu_s):
        """The id of the first of these tests that fails with the mutation, or an empty text."""
        items = [self.items[name] for name in names]

        def work():
            mutation.apply()
            pairs = zip(items, [*items[1:], None], strict=False)
            return next((item.nodeid for item, following in pairs if not _passes(item, following)), "")

        failure = in_a_copy(work, cpu_s)
        return "a test hangs or crashes" if failure is None else failure


def with_units(paths, use):
    """Collects the tests of these files, and calls ``use(units)``."""

    class Plugin:
        @staticmethod
        def pytest_runtestloop(session):
            assert session.items and not session.testsfailed, "the tests cannot be collected"
            use(Units(session.items))
            return True

    words = ["-qq", "--no-header", "-s", "-p", "no:cacheprovider"]
    return pytest.main([*words, "-m", PLAIN, *paths], plugins=[Plugin])
