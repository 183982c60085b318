"""Where core is installed alone, tests of it with the plugins' stores and codes are left out."""

from importlib.util import find_spec

import pytest

from sheepdog.contracts.store import StoreOptions

PLUGINS = ("sheepdog_store_packs", "sheepdog_store_plain", "sheepdog_store_tree", "sheepdog_redundancy_ec")

collect_ignore = (
    [
        "control/test_schedules.py",
        "objects/test_client_reads.py",
        "objects/test_client_writes.py",
        "objects/test_copying.py",
        "objects/test_data_path.py",
        "objects/test_data_path_faults.py",
        "objects/test_discards.py",
        "objects/test_held_writes.py",
        "objects/test_peer_writes.py",
        "objects/test_shard_leases.py",
        "objects/test_stripe_units.py",
        "objects/test_striped.py",
        "objects/test_striped_order.py",
        "objects/test_write_batches.py",
        "recovery/test_inodes.py",
        "recovery/test_patching.py",
        "recovery/test_recovery.py",
        "recovery/test_recovery_purge.py",
        "recovery/test_recovery_settle.py",
        "recovery/test_returned_strips.py",
        "recovery/test_rollbacks.py",
        "recovery/test_sweep.py",
        "recovery/test_unchecked_shards.py",
        "recovery/test_who_left.py",
        "storage/test_journal.py",
        "storage/test_journal_start.py",
        "storage/test_logged_strips.py",
        "storage/test_manifest.py",
        "storage/test_power_loss.py",
        "storage/test_power_loss_files.py",
        "storage/test_rolled_back_strips.py",
        "storage/test_strip_exchange.py",
    ]
    if any(find_spec(name) is None for name in PLUGINS)
    else []
)


def pytest_itemcollected(item):
    """A real sheep uses asyncio, and the simulation runs the daemon on trio, so CI omits the repeats on trio.

    The tests of the control plane use trio for its virtual time, and stay.
    """
    backend = getattr(getattr(item, "callspec", None), "params", {}).get("anyio_backend")
    if backend == "trio" and item.path.parent.name != "control":
        item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.extended)


@pytest.fixture
def make_store(tmp_path):
    """``make_store(number)``: the plain store of that sheep, on a directory of its own."""
    plain = pytest.importorskip("sheepdog_store_plain")

    def make(number):
        path = tmp_path / f"disk{number}"
        path.mkdir()
        made.append(plain.sheepdog_object_store(StoreOptions((str(path),))))
        return made[-1]

    made = []
    yield make
    for store in made:
        store.close()
