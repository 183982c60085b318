"""Starts the ``sheep`` and ``dog`` processes of tests by a fork from an interpreter that has imported their modules.

Imports are most of what a short-lived ``sheep`` or ``dog`` costs. While this is installed, ``subprocess.Popen`` hands
the command ``python -m sheepdog_cli.dog ...`` (or ``.sheep``) to such an interpreter. The new process is a child of the
test with the usual pid, signals, streams and exit code. It differs in two ways: it has more modules loaded, and
``/proc/PID/cmdline`` does not show its arguments.

Everything else starts as usual: other commands, the console scripts, a command on a terminal or in another network
namespace, and one with other settings for the interpreter. So do all processes of a test with the marker
``new_interpreters``, and of all tests if SHEEPDOG_TEST_FORK is 0.
"""

import ctypes
import gc
import importlib
import itertools
import marshal
import os
import pkgutil
import runpy
import socket
import subprocess
import sys
import threading

PRELOADED = {
    "sheepdog_cli.dog": "sheepdog_cli.dog sheepdog.client sheepdog.management sheepdog.modules",
    "sheepdog_cli.sheep": (
        "sheepdog_cli.sheep sheepdog.daemon sheepdog.builtin sheepdog.modules anyio._backends._asyncio "
        "sheepdog_cluster_raft sheepdog_cluster_local sheepdog_transport_tls sheepdog_frontend_nbd "
        "sheepdog_store_packs sheepdog_store_plain sheepdog_redundancy_ec sheepdog_module_hosts sheepdog_module_moves "
        "sheepdog_module_notify sheepdog_module_schedules sheepdog_module_trash pluggy stevedore.driver"
    ),
}
# A fork inherits the seed of string hashes. Three parents in turn let the nodes of a cluster order sets differently.
PARENTS = {"sheepdog_cli.dog": 1, "sheepdog_cli.sheep": 3}
READ_AT_START = (b"PYTHON", b"LANG", b"LC_", b"LD_", b"TZ=", b"TMPDIR=", b"MALLOC", b"OPENSSL", b"ASAN", b"COVERAGE")
REQUEST_BYTES_MAX = 1 << 17
PR_SET_CHILD_SUBREAPER = 36

enabled = True


# ---- in the process of the tests


def _context(environment):
    """What a new process inherits and a fork cannot be given afterwards."""
    with open("/proc/thread-self/status") as status, open("/proc/self/limits") as limits:
        inherited = [line for line in status if line.startswith(("Umask", "Uid", "Gid", "SigBlk", "Cpus_allowed:"))]
        inherited += limits
    namespaces = [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt")]
    return os.getpid(), inherited, namespaces, sorted(line for line in environment if line.startswith(READ_AT_START))


def _environment():
    return [name + b"=" + value for name, value in os.environb.items()]


class Parent:
    """An interpreter that has imported one program. It starts with the first request, and ends with this process."""

    def __init__(self, module):
        self._module = module
        self._socket = None

    def fork(self, request, streams):
        """Returns the pid of a new child of this process."""
        if self._socket is None:
            self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, "-P", __file__, self._module]
                quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
                self._process = subprocess.Popen(command, stdin=theirs, cwd="/", **quiet)
            assert self._socket.recv(16) == b"ready", f"this command failed: {' '.join(command)}"
        prctl = ctypes.CDLL(None).prctl
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # only now: other orphans, such as daemons, would stay as zombies
        try:
            socket.send_fds(self._socket, [request], streams)
            pid = int(self._socket.recv(16))
            assert self._socket.recv(16) == b"ready"
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return pid


def install():
    """Replaces the function with which ``subprocess.Popen`` creates a process."""
    usual, context, lock = subprocess._fork_exec, _context(_environment()), threading.Lock()
    parents = {module: itertools.cycle([Parent(module) for _ in range(count)]) for module, count in PARENTS.items()}

    def fork_exec(*arguments):
        words, _, _, kept, directory, environment, stdin, _, _, stdout, _, stderr = arguments[:12]
        new_session, group, gid, gids, uid, umask, prepare = arguments[15:22]
        words = [os.fsdecode(word) for word in words]
        if not enabled or words[:2] != [sys.executable, "-m"] or words[2] not in parents:
            return usual(*arguments)
        environment = _environment() if environment is None else environment
        streams = [own if given == -1 else given for own, given in enumerate((stdin, stdout, stderr))]
        directory = os.fsencode(os.path.abspath(directory or "."))
        request = marshal.dumps((words[3:], environment, directory, bool(new_session)))
        if (
            (len(kept), group, gid, gids, uid, umask, prepare) != (1, -1, None, None, None, -1, None)
            or any(map(os.isatty, streams))
            or len(request) > REQUEST_BYTES_MAX
            or not context == _context(environment) == _context(_environment())
        ):
            return usual(*arguments)
        with lock:
            return next(parents[words[2]]).fork(request, streams)

    subprocess._fork_exec = fork_exec


# ---- in a parent and its forks


def _preload(name):
    package = importlib.import_module(name)
    for module in pkgutil.iter_modules(getattr(package, "__path__", ()), f"{name}."):
        if not module.name.endswith((".__main__", ".testing")):
            _preload(module.name)


def _serve():
    """Returns only in a fork, with its request. The fork's own parent ends at once, so the tests' process adopts it."""
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            requests.send(b"ready")
            request, streams, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 3)
            if not request:
                os._exit(0)
            if (between := os.fork()) == 0:
                if (pid := os.fork()) == 0:
                    return marshal.loads(request), streams
                requests.send(b"%d" % pid)
                os._exit(0)
            os.waitpid(between, 0)
            for stream in streams:
                os.close(stream)


def _become(module, words, environment, directory, new_session, streams):
    """Does what ``python -P -m MODULE WORDS`` does."""
    if new_session:
        os.setsid()
    os.chdir(directory)
    os.environb.clear()
    os.environb.update(line.split(b"=", 1) for line in environment)
    for number, (name, stream) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(stream, number)
        os.close(stream)
        former = getattr(sys, name)  # it remembers whether its file could seek
        buffering = 1 if name == "stderr" else -1
        new = open(number, former.mode, buffering, former.encoding, former.errors, "\n", closefd=False)  # noqa: SIM115
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    sys.argv[1:] = words
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    program = sys.argv[1]
    gc.disable()
    for preloaded in PRELOADED[program].split():
        _preload(preloaded)
    importlib.import_module("sheepdog.plugins").plugin_packages()  # remembers the entry points
    importlib.import_module("encodings.idna")
    assert os.listdir("/proc/self/task") == [str(os.getpid())], "an import has started a thread"
    gc.freeze()
    gc.enable()
    asked, given = _serve()
    _become(program, *asked, given)
