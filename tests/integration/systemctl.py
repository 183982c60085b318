"""Stands in for systemctl on the hosts of ``guide_hosts``. It runs the installed unit with its user, groups and umask.

It neither restarts a service nor applies its sandbox. The tests of the system packages run the real systemd.
"""

import grp
import os
import pwd
import select
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path

UNIT = Path("/etc/systemd/system/sheepdog.service")
PID = Path("/run/sheepdog.pid")
OUTPUT = Path("/var/log/sheepdog.out")


def running():
    return PID.exists() and Path("/proc", PID.read_text()).exists()


def start(wait):
    """As for a unit of the type notify, the start ends when the service says that it is ready."""
    if running():
        return
    unit = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if "=" in line)
    user = pwd.getpwnam(unit["User"])
    runtime = Path("/run", unit["RuntimeDirectory"])
    runtime.mkdir(exist_ok=True)
    os.chown(runtime, user.pw_uid, user.pw_gid)
    subprocess.run(["chmod", "-fR", "a+rwX", "/var/cache"], check=False)  # the service shares root's bytecode
    notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notices.bind(f"\0notify-{os.getpid()}")
    environment = {"PATH": "/usr/sbin:/usr/bin", "HOME": user.pw_dir, "LANG": "C.UTF-8"}
    with OUTPUT.open("w") as output:
        service = subprocess.Popen(
            shlex.split(unit["ExecStart"]),
            env=environment | ({"NOTIFY_SOCKET": f"@notify-{os.getpid()}"} if wait else {}),
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=[grp.getgrnam(name).gr_gid for name in unit["SupplementaryGroups"].split()],
            umask=int(unit["UMask"], 8),
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    PID.write_text(str(service.pid))
    while wait and not (select.select([notices], [], [], 0.1)[0] and b"READY=1" in notices.recv(4096)):
        if service.poll() is not None:
            sys.exit(f"The service has exited with {service.returncode}: {OUTPUT.read_text()}")


def stop(number=15):
    if running():
        os.killpg(int(PID.read_text()), number)
    while running():
        time.sleep(0.05)


def main(verb, *words):
    if verb not in ("cat", "daemon-reload", "disable", "enable", "kill", "restart", "start", "status", "stop"):
        sys.exit(f"The test's systemctl does not know '{verb}'.")
    if verb == "cat":
        sys.stdout.write(UNIT.read_text())
    if verb == "status":
        sys.exit(0 if running() else 3)
    if verb == "kill":  # unlike the real one, it waits for the end
        stop(int(words[0].removeprefix("--signal=")))
    if verb in ("stop", "restart") or (verb == "disable" and "--now" in words):
        stop()
    if verb in ("start", "restart") or (verb == "enable" and "--now" in words):
        start(wait="--no-block" not in words)


if __name__ == "__main__":
    main(*sys.argv[1:])
