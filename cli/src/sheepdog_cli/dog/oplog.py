"""The operation log, which records the command lines of dog."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence

from sheepdog_cli.dog.session import complain


def log_invocation(argv: Sequence[str]) -> None:
    """Records the command line in the file that ``SHEEPDOG_DOG_LOG_PATH`` names, or else in the system log."""
    if "notify" in argv[1:2] or ("notify" in argv and any("://" in word for word in argv)):
        # Any part of a target's address can be a secret, also of a mistyped one.
        argv = [*argv[:1], *(word if re.fullmatch(r"[a-z-]*", word) else "[removed]" for word in argv[1:])]
    words = "".join(" " + word for word in argv)
    path = os.environ.get("SHEEPDOG_DOG_LOG_PATH")
    if path is None:
        import syslog

        syslog.openlog("sheepdog admin operation", syslog.LOG_PID, syslog.LOG_USER)
        syslog.syslog(syslog.LOG_INFO, words.strip())
        syslog.closelog()
        return
    line = time.strftime("%Y %b %e %H:%M:%S : ") + words + "\n"
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb", buffering=0) as file:
            file.write(os.fsencode(line))
    except OSError as error:
        complain(f"error at opening log file of dog({path}): {os.strerror(error.errno or 0)}")
