"""Starts QEMU for libvirt, and lets all its NBD disks wait for their server. 'dog vm wrapper' prints this program.

libvirt before 9.2 cannot set QEMU's reconnect-delay. It describes the first disks on the command line, and those that
are attached later on the QMP monitor. So this program changes the command line, and leaves a process that relays the
monitor and changes the same option there. That process ends with QEMU. Disks that have a delay keep it.
"""

import contextlib
import json
import os
import platform
import re
import socket
import sys
import threading

RECONNECT_DELAY_S = 7200
PROGRAMS = (f"/usr/bin/qemu-system-{platform.machine()}", "/usr/libexec/qemu-kvm")
MONITOR = re.compile(r"(socket,id=charmonitor,fd=)(\d+)(.*)")
DESCRIPTORS_MAX = 16  # in one message


def with_delay(text: str) -> str:
    """The JSON text, with the delay in each NBD node. Any other text stays as it is."""

    def complete(fields: "dict[str, object]") -> "dict[str, object]":
        if fields.get("driver") == "nbd":
            fields.setdefault("reconnect-delay", RECONNECT_DELAY_S)
        return fields

    if '"nbd"' in text:
        with contextlib.suppress(ValueError):
            return json.dumps(json.loads(text, object_hook=complete), separators=(",", ":"))
    return text


def relay_commands(libvirt: socket.socket, qemu: socket.socket) -> None:
    """libvirt ends each command with a line break, and sends some together with a file descriptor."""
    pending, descriptors = b"", []
    while True:
        data, more, _, _ = socket.recv_fds(libvirt, 1 << 16, DESCRIPTORS_MAX)
        if not data:
            return
        descriptors += more
        *lines, pending = (pending + data).split(b"\n")
        for line in lines:
            command = with_delay(line.decode(errors="surrogateescape")).encode(errors="surrogateescape") + b"\n"
            qemu.sendall(command[socket.send_fds(qemu, [command], descriptors) if descriptors else 0 :])
            while descriptors:
                os.close(descriptors.pop())


def relay_answers(qemu: socket.socket, libvirt: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := qemu.recv(1 << 16):
            libvirt.sendall(data)
    with contextlib.suppress(OSError):
        libvirt.shutdown(socket.SHUT_RDWR)


def relay(listener: socket.socket, path: str) -> None:
    """Serves one connection after the other, because libvirt connects again after its own restart. Ends with QEMU."""
    while True:
        with listener.accept()[0] as libvirt, socket.socket(socket.AF_UNIX) as qemu, contextlib.suppress(OSError):
            qemu.connect(path)
            answers = threading.Thread(target=relay_answers, args=(qemu, libvirt), daemon=True)
            answers.start()
            try:
                relay_commands(libvirt, qemu)
            finally:
                qemu.shutdown(socket.SHUT_RDWR)
                answers.join()


def start_relay(descriptor: int) -> int:
    """Takes over libvirt's listening socket, and returns the one on which QEMU has to listen instead."""
    listener, inner = socket.socket(fileno=descriptor), socket.socket(socket.AF_UNIX)
    path = os.path.join(os.path.dirname(listener.getsockname()), "qemu.sock")  # the domain's private directory
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    inner.bind(path)
    os.chmod(path, 0o600)
    inner.listen()
    ended, running = os.pipe()
    if (child := os.fork()) == 0:
        try:
            if os.fork() == 0:
                for other in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, descriptor, ended}:
                    with contextlib.suppress(OSError):
                        os.close(other)
                listener.setblocking(True)
                threading.Thread(target=relay, args=(listener, path), daemon=True).start()
                with open(ended, "rb") as pipe:
                    pipe.read()
                threading.Event().wait(0.5)  # for QEMU's last events
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    listener.close()
    os.set_inheritable(running, True)
    inner.set_inheritable(True)
    return inner.detach()


def main() -> None:
    words = [with_delay(word) for word in sys.argv[1:]]
    for at, word in enumerate(words):
        if monitor := MONITOR.fullmatch(word):
            words[at] = f"{monitor[1]}{start_relay(int(monitor[2]))}{monitor[3]}"
    program = next(filter(os.path.exists, PROGRAMS), PROGRAMS[0])
    os.execv(program, [program, *words])


if __name__ == "__main__":
    main()
