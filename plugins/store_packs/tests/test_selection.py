"""Which engine a node opens: at its start, at a format, and when its cluster becomes thin."""

from types import SimpleNamespace

import pytest

from sheepdog import plugins
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.storage.backend import LocalBackend
from sheepdog.daemon.data.storage.offline.node import StoppedNode
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, PluginMissing, RequestError
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.node import Node, NodeId
from sheepdog.testing.kits.store import get

from .helpers import BLOCK, create, key, open_plugin, packs

ME = NodeId.of("10.0.0.1", 7000)
DATA = b"d" * BLOCK
HINT = "pip install sheepdog-store-packs"


def start(base, name, *, thin):
    (base / "obj").mkdir(exist_ok=True)
    config = DiskConfig(ctime=7 << 32, flags=ClusterFlag.THIN if thin else ClusterFlag(0))
    sheep = SheepConfig(str(base), (f"{base}/obj",), nosync=True)
    return LocalStores(sheep, StoreDirectory(str(base)), config, name, ME, 0, lambda *words: open_plugin(*words))


@pytest.fixture
def uninstall(monkeypatch):
    """Afterwards, core finds no plugin ``packs``."""

    def others(name, options, real=open_plugin):
        return plugins.make_object_store(name, options) if name == "packs" else real(name, options)

    def remove():
        monkeypatch.setattr(plugins, "_entry_points", lambda kind: [])
        monkeypatch.setattr(plugins, "_host", plugins.PluginHost())
        monkeypatch.setitem(globals(), "open_plugin", others)

    return remove


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
async def backend(tmp_path):
    """A running node of a classic cluster with the plain store and one object."""
    stores, state, stops = start(tmp_path, "plain", thin=False), SheepState(Node(ME)), []
    create(stores.first, key(1), DATA)
    async with ThreadExecutor(1) as executor:
        made = LocalBackend(
            state, None, executor, None, SimpleNamespace(stop=lambda code, _: stops.append(code)),
            make_store=stores.make, store_names=("plain", "packs"), store=stores.first, store_name="plain",
            fixed_name=None, recovery=None, identity=Identity(), disks_changed=bool, open_packs=stores.open_packs,
            shards=Shards(
                stores.first, executor, Batcher(), SystemClock(), None, Notes(), ShardObservers(), durable=False
            ),
        )  # fmt: skip
        made.state, made.stops = state, stops
        yield made
    stores.finish(made.store)


@pytest.mark.parametrize(
    ("name", "thin", "packed"),
    [("packs", True, True), ("packs", False, True), ("plain", True, True), ("tree", True, True),
     ("plain", False, False), ("acme", True, False)],
)  # fmt: skip
def test_the_name_selects_the_store(tmp_path, name, thin, packed):
    """Only ``plain`` and ``tree`` mean something else in a thin cluster."""
    stores = start(tmp_path, name, thin=thin)
    create(stores.first, key(1), DATA)
    stores.finish(stores.first)

    assert bool(packs(tmp_path / "obj")) == packed != (tmp_path / f"obj/{key(1).oid:016x}").exists()


@pytest.mark.parametrize(("name", "thin"), [("acme", True), ("plain", False)])
def test_packs_that_exist_are_opened(tmp_path, name, thin):
    """Release 1.2 made them for any layout, and a crash may come before the node has recorded its conversion."""
    for words in (("packs", True), (name, thin)):
        stores = start(tmp_path, words[0], thin=words[1])
        if words[0] == "packs":
            create(stores.first, key(1), DATA)
        assert get(stores.first, key(1)) == DATA
        stores.finish(stores.first)


def test_without_the_plugin(tmp_path, uninstall):
    """The start of a thin node and ``dog store`` say how to install it."""
    stores = start(tmp_path, "plain", thin=True)
    create(stores.first, key(1), DATA)
    stores.finish(stores.first)
    uninstall()

    with pytest.raises(PluginMissing, match=HINT):
        start(tmp_path, "plain", thin=True)
    with pytest.raises(ConfigError, match=HINT):
        StoppedNode(f"{tmp_path}/obj", plugins.read_stopped_disk)


@pytest.mark.anyio
async def test_conversion_and_formats(backend, tmp_path):
    """The packs take over from the running store with its checksums, and each format selects the engine again."""
    await backend.convert()
    assert not backend.store.abilities.is_thin and not backend.state.store_shares

    backend.state.flags = ClusterFlag.THIN
    await backend.convert()
    assert backend.state.makes_overlays and list(backend.store.misplaced()) == [key(1)]
    backend.store.relocate(key(1))
    assert get(backend.store, key(1)) == DATA and backend.store.summary(key(1)) and packs(tmp_path / "obj")

    for flags in (ClusterFlag(0), ClusterFlag.THIN):
        backend.state.flags = flags
        await backend.switch("plain")
        create(backend.store, key(2), DATA)
        assert list(backend.store.keys()) == [key(2)] and bool(packs(tmp_path / "obj")) == bool(flags)


@pytest.mark.anyio
async def test_a_running_node_without_the_plugin(backend, uninstall, caplog):
    """It refuses a thin format before it erases anything, and stops if its cluster has become thin."""
    uninstall()
    backend.store_names, backend.state.flags = ("plain",), ClusterFlag.THIN

    for name in ("plain", "packs"):
        with pytest.raises(RequestError, match=HINT):
            await backend.switch(name)
    await backend.convert()

    assert backend.stops == [1] and HINT in caplog.text and get(backend.store, key(1)) == DATA
