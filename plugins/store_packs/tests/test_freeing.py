"""The space of removed shards is freed in batches, and never that of a shard that is still needed."""

from contextlib import closing

from sheepdog.testing.kits.store import get
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.reclaim import Reclaimer

from .helpers import BLOCK, create, key, thin_store


def test_a_shard_that_is_being_built_keeps_its_slot(tmp_path, monkeypatch):
    """Its family is due and has no member yet, and the background pass comes between its data and its layout."""
    write, passes = PackFiles.write, []
    with closing(thin_store(tmp_path)) as store:
        monkeypatch.setattr(PackFiles, "write", lambda *what: (write(*what), store.upkeep()))
        monkeypatch.setattr(Reclaimer, "_pass", lambda *_: passes.append(1) or 0)  # it would wait for the family's lock

        create(store, key(1), b"a" * BLOCK)

        assert get(store, key(1)).count(b"a") == BLOCK and passes
