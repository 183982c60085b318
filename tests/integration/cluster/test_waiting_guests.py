"""A guest waits while the host with its data is away, and gets an error only when the operator gives that host up."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from scenes import vid_of_name
from tests.support.nvme_host import HOST_NQN, NvmeHost

from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

OBJECT_BYTES, OBJECTS, DATA = 1 << 20, 32, b"d" * 4096
AWAY = 2


class Scene:
    """Volumes with one replica. ``kept`` has its inode on a host that stays, and ``closed`` on the one that leaves."""

    def __init__(self, cluster):
        self.cluster, names = cluster, {}
        while len(names) < 2:
            cluster.dog("vdi", "create", "-c", "1", "-z", "20", name := f"v{len(cluster.census())}", f"{OBJECTS}M")
            names.setdefault(self._host_of(inode_oid(vid_of_name(cluster, name))) == AWAY, name)
        self.kept, self.closed = names[False], names[True]
        with self.opened(self.kept) as guest:
            for index in range(OBJECTS):
                guest.write(index * OBJECT_BYTES, DATA)
        vid, census = vid_of_name(cluster, self.kept), cluster.census()
        offsets = {census[data_oid(vid, index), -1] == [AWAY]: index * OBJECT_BYTES for index in range(OBJECTS)}
        self.here, self.away = offsets[False], offsets[True]

    def _host_of(self, oid):
        return self.cluster.census()[oid, -1][0]

    def connect(self):
        sheep = self.cluster.sheep[0]
        return NbdClient.connect(f"{sheep.host}:{sheep.nbd_port}", timeout_s=120)

    def opened(self, name):
        guest = self.connect()
        guest.go(name)
        return guest

    def health(self):
        return " ".join(self.cluster.dog("cluster", "health", check=False).stdout.decode().split())

    def await_guests(self, *names):
        text = f"guests of {', '.join(sorted(names))} wait for data on {self.cluster.address(AWAY)}"
        wait_until(lambda: text in self.health() if names else "guests of" not in self.health(), text)


def test_guests_wait(tmp_path):
    """Reads, writes and opens wait. Nothing else does, and other clients are told which host is missing."""
    cluster = SheepCluster(3, setup="init", driver="raft", thin=True, redundancy="3", nvme="", base=tmp_path)
    with ThreadPoolExecutor() as threads, cluster:
        cluster.format()
        scene, host = Scene(cluster), cluster.address(AWAY)
        reader, writer, leaver, other = (scene.opened(scene.kept) for _ in range(4))
        cluster.dog("vdi", "attach", "--shared", scene.kept, HOST_NQN)
        cluster.dog("vdi", "attach", "--shared", scene.kept, cluster.sheep[0].host)
        with Client(cluster.address(0)) as api:
            nvme = NvmeHost(cluster.sheep[0].nvme_address, api.nvme_target(scene.kept).nqn)
        cluster.kill(AWAY)
        cluster.wait_members()

        left = threads.submit(leaver.read, scene.away, 4096)
        scene.await_guests(scene.kept)
        leaver._socket.shutdown(2)
        scene.await_guests()
        assert left.exception() is not None

        late = scene.connect()
        waiting = [
            threads.submit(reader.read, scene.away, 4096),
            threads.submit(nvme.read, scene.away, 4096),
            threads.submit(writer.write, scene.away + 4096, DATA),
            threads.submit(late.go, scene.closed),
        ]
        scene.await_guests(scene.kept, scene.closed)
        assert f"wait for data on {host}" in scene.health() and "dog node remove" not in scene.health()
        assert other.read(scene.here, 4096) == DATA
        cluster.dog("vdi", "create", "-c", "3", "another", "1M")
        failed = cluster.dog("vdi", "read", scene.kept, str(scene.away), "4096", check=False)
        assert failed.returncode and f"the data may be on {host}, which is away" in failed.stderr.decode()
        assert host in cluster.dog("vdi", "read", scene.closed, check=False).stderr.decode()
        with Client(cluster.address(0)) as api, pytest.raises(SheepdogError, match=host):
            api.take_snapshot(scene.closed, "now")
        volumes = ClusterVolumes(cluster.address(0), user="test")
        with closing(volumes.open(scene.kept, read_only=True)) as disk, pytest.raises(SheepdogError, match=host):
            disk.read(scene.away, 4096)
        assert not any(one.done() for one in waiting)

        cluster.restart(AWAY)
        assert [one.result(60) for one in waiting][:2] == [DATA, DATA]
        assert other.read(scene.away + 4096, 4096) == DATA
        cluster.wait_recovered()

        cluster.kill(AWAY)
        cluster.wait_members()
        lost = threads.submit(reader.read, scene.away, 4096)
        scene.await_guests(scene.kept)
        cluster.dog("node", "remove", "--lost", "--force", host)
        assert isinstance(lost.exception(60), NbdError)
        for guest in (reader, writer, leaver, other, late, nvme):
            guest.close()
