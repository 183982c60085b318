"""Forked copies of a process, which end with their parent, and are given up with their stack if they crash or block."""

import ctypes
import faulthandler
import os
import re
import resource
import select
import signal
import traceback
from multiprocessing import Pipe
from pathlib import Path

from sheepdog.toolkit.linux import memory_file

LOOK_S, LOOKS = 1.0, 30  # a child is blocked if it has not woken up during so many looks
PR_SET_PDEATHSIG = 1
_libc = ctypes.PyDLL(None)


class ChildError(Exception):
    """The child has crashed or is blocked."""


def end_with_parent():
    _libc.prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


class Child:
    """Answers each question with ``answer(prepare(), question)``."""

    def __init__(self, prepare, answer):
        (questions, self._questions), (self._answers, answers) = Pipe(duplex=False), Pipe(duplex=False)
        self._stack = memory_file("stack")
        self._pid = _libc.fork()  # the hooks of ``os.fork`` would repair threads and locks that are simulated
        if not self._pid:
            try:
                end_with_parent()
                resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
                faulthandler.enable(self._stack, all_threads=False)
                self._questions.close()
                state = prepare()
                while True:
                    answers.send(answer(state, questions.recv()))
            except BaseException:
                os.write(self._stack, traceback.format_exc().encode())
            finally:
                os._exit(0)
        questions.close()
        answers.close()
        self._failure = "has crashed"

    def ask(self, question):
        try:
            self._questions.send(question)
            self._wait()
            return self._answers.recv()
        except EOFError, OSError:
            stack = os.pread(self._stack, 1 << 20, 0).decode(errors="replace")
            raise ChildError(f"the simulation {self._failure}\n{stack}") from None

    def _wait(self):
        """A child that waits for a CPU or a disk is not asleep, and one that waits here for its own child wakes up."""
        before, looks = None, 0
        while not select.select([self._answers], [], [], LOOK_S)[0]:
            status = Path(f"/proc/{self._pid}/status").read_text()
            switches = re.findall(r"ctxt_switches:\s+(\d+)", status)
            looks = looks + 1 if switches == before and re.search(r"State:\s+S", status) else 0
            before = switches
            if looks == LOOKS:
                self._failure = "is blocked in a real system call"
                os.kill(self._pid, signal.SIGABRT)

    def close(self):
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        os.close(self._stack)
        self._questions.close()
        self._answers.close()
