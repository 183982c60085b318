"""Saves CPU time where a test would spend it on something that is not its subject."""

import sys
import time
from unittest import mock

from sheepdog.testing.processes import cluster as clusters

CHEAP_KEYS_DOG = """
from sheepdog.encryption import keyslots
from sheepdog_backup import vault
from sheepdog_cli.dog import main

keyslots.ARGON2_PASSES, keyslots.ARGON2_KIB, keyslots.ARGON2_LANES = 1, 1024, 1
vault.ARGON2.update(iterations=1, memory_cost=1024, lanes=1)
main()
"""


def dog_with_cheap_keys(cluster, *words, **options):
    """``cluster.dog`` for a command that sets a passphrase. Argon2 gets low costs, which are stored with the key.

    With the real costs, each later use of the passphrase takes more than half a second of CPU time.
    """
    with mock.patch.object(clusters, "run_python", lambda _, *rest: [sys.executable, "-c", CHEAP_KEYS_DOG, *rest]):
        return cluster.dog(*map(str, words), **options)


def wait_patiently(true, what, *, pause_s=0.5, **options):
    """``wait_until`` for a condition that takes many seconds, and whose check runs dog or reads the stores."""

    def true_or_pause():
        if true():
            return True
        time.sleep(pause_s)
        return False

    clusters.wait_until(true_or_pause, what, **options)
