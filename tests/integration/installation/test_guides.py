"""The commands of the guides, read from their pages and run on the hosts of ``guide_hosts``.

Most tests share the tutorial's cluster, and start without volumes. The last of them removes a host.
"""

import re
import shutil
import tomllib
from functools import partial

import pytest
from guide_hosts import HEALTHY, IMAGE, WORK, bare_hosts
from tests.guides import blocks

from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

RESTART = "systemctl restart sheepdog"
CLEAR = """python - <<END
from sheepdog.client.management import Client
with Client("unix:/var/lib/sheepdog/sock") as cluster:
    for volume in cluster.list_volumes():
        cluster.delete_volume(volume, force=True, permanent=True)
    for snapshot in cluster.list_snapshots():
        cluster.delete_snapshot(snapshot)
END"""


@pytest.fixture(scope="module")
def tutorial(tmp_path_factory):
    with bare_hosts(tmp_path_factory.mktemp("tutorial")) as made:
        made.start_tutorial()
        assert made.has_image(3, "-s monday web01")
        yield made


@pytest.fixture
def site(tutorial):
    """The tutorial's cluster without volumes."""
    tutorial.run(1, f"rm -f *.pem\n{CLEAR}")
    return tutorial


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        yield made


def needs(*programs):
    for program in programs:
        if not shutil.which(program):
            missing_service(f"no {program} here; .ci/run lists the packages")


def load(hosts, *volumes):
    hosts.run(1, " && ".join(f"dog vdi import debian.qcow2 {volume}" for volume in volumes))


def test_tutorial(site):
    """The node runs as its own user, with Raft and TLS, and keeps thin objects on the data disk."""
    config = tomllib.loads(site.path(2, "/etc/sheepdog/sheep.toml").read_text())
    (disk,) = config["disks"]

    assert site.run(2, "stat -c %U /proc/$(systemctl show -P MainPID sheepdog)").stdout == b"sheepdog\n"
    assert config["cluster"].startswith("raft:") and config["transport"].startswith("tls:")
    assert site.path(2, f"{disk}/packs").is_dir() and disk in site.path(2, "/etc/fstab").read_text()


def test_views_of_the_cluster(site):
    """The commands that only look at the cluster work, and name what their pages promise."""
    load(site, "web01")

    assert "10.0.0.3" in site.follow(*blocks("troubleshooting.md"))
    assert "/var/lib/sheepdog-disks/" in site.follow(blocks("disks.md")[0])
    assert "Leader" in site.follow(blocks("cluster-drivers.md")[0])
    assert "objects" in site.follow(*blocks("census.md"))
    assert "thin" in site.follow(*blocks("thin.md"))
    assert "10.0.0.3" in site.follow(*blocks("scrub.md"))


def test_volumes(site):
    """The page's volume keeps its data through snapshots, a rollback, an export, and the load of a saved cluster."""
    steps = {
        "dog vdi snapshot -s monday db-data": "dog vdi create db-data 1G && dog vdi create db-log 1G",
        "dog vdi backup": "dog vdi snapshot -s tuesday web01",
    }

    site.follow(*blocks("volumes.md"), before=steps)

    assert site.has_image(2) and site.has_image(3, "-s tuesday web01")
    assert site.path(1, f"{WORK}/web01.img.zst").stat().st_size > len(IMAGE)


def test_attachments(site):
    """After the page's migration, only its target can write."""
    load(site, "web01")

    site.follow(*blocks("attachments.md"))

    assert [site.run(host, "echo x | dog vdi write web01", check=False).returncode == 0 for host in (2, 3)] == [0, 1]


def test_trash(site):
    """A deleted volume comes back with its data, and a purged one is gone."""
    load(site, "web01", "old")

    site.follow(*blocks("trash.md"), before={"dog vdi trash purge": "dog vdi delete old"})

    assert site.has_image(2) and site.json(1, "dog vdi trash list") == []
    site.run(1, "dog vdi trash keep off")


def test_write_back(site):
    """A volume keeps its data through both cache modes."""
    load(site, "web01")

    site.follow(*blocks("write-back.md"))

    assert site.has_image(2)


def test_changed_blocks(site):
    """Both dog and an NBD client find the block that was written between two snapshots."""
    needs("nbdinfo")
    site.run(1, "dog vdi create alice 1G && dog vdi snapshot -s monday alice")
    site.run(1, "echo x | dog vdi write alice 12M && dog vdi snapshot -s tuesday alice")

    assert site.follow(*blocks("changed-blocks.md")).count(str(12 << 20)) >= 2


def test_moves_and_jobs(site):
    """Volumes keep their data when they move to another redundancy and class, and jobs can be followed by their ids."""
    for host in site.running:
        site.configure(host, 'disk-class = ["ssd"]\n')
        site.run(host, f"{RESTART} && {HEALTHY}")
    load(site, "archive", "web01")
    site.run(1, "dog vdi snapshot -s monday web01 && dog vdi clone -s monday web01 web02")

    site.follow(*blocks("move.md"))
    site.values[" ID"] = " " + site.json(1, "dog cluster jobs --all")[0]["id"]
    site.follow(*blocks("jobs.md"))

    assert all(site.has_image(2, volume) for volume in ("archive", "web01", "web02"))


def test_rest_and_tenants(site):
    """REST answers on loopback, also for a tenant, and then on the network with TLS."""
    needs("curl")
    local, remote = blocks("rest.md")[:2], blocks("rest.md")[2:]

    assert '"web01"' in site.follow(*local)
    assert str(2 << 40) in site.follow(*blocks("tenants.md"))
    assert '"state"' in site.follow(*remote)


def test_monitoring(site):
    """The screens show the hosts, and the node serves metrics, also with traces turned on."""
    needs("curl")
    messages = blocks("monitoring.md", "## Messages")  # test_dead_disk.py has a mail server for them
    shown = site.follow(*(block for block in blocks("monitoring.md") if block not in messages))

    assert "10.0.0.3" in shown and "sheepdog_health" in shown
    assert "alert:" in site.path(1, f"{WORK}/sheepdog.yml").read_text()
    assert b"sheepdog_health" in site.run(2, "curl --fail http://10.0.0.1:9540/metrics").stdout


def test_web_page(site):
    """The service can read the token and the certificate that root has made, and serves the page to another host."""
    needs("curl", "openssl")
    site.follow(*blocks("web.md"))

    assert b"<html" in site.run(2, "curl --fail --cacert /etc/sheepdog/node.pem https://10.0.0.1:8080/").stdout


def test_s3_swift_and_backups(site):
    """Clients store objects through both APIs, and backups go to a directory and to that S3 service."""
    needs("curl", "restic", "rclone")
    server, clients = blocks("http.md")[:2], blocks("http.md")[2:]
    access, secret = re.findall(r"(?im)key\W+(\S+)\s*$", site.follow(*server))
    site.values |= {"=ACCESS_KEY": f"={access}", "=SECRET_KEY": f"={secret}"}
    listed = site.follow(*clients)
    assert "snapshots/" in listed and "2026/name" in listed

    load(site, "web-1")
    site.run(1, "AWS_ENDPOINT_URL=http://127.0.0.1:8000 AWS_DEFAULT_REGION=any AWS_EC2_METADATA_DISABLED=true")
    site.run(1, 'mkdir /mnt/records && curl --fail -X PUT -H "X-Auth-Token: $TOKEN" $AWS_ENDPOINT_URL/v1/s3/bucket')
    site.values["2026-08-01 14:30"] = "2100-01-01 14:30"
    site.follow(*blocks("backup.md"))

    assert site.has_image(2, "web-1-old")


def test_mount(site):
    """The page's file system is in a volume, and in the image that was copied from its snapshot."""
    needs("fusermount3")
    site.run(1, "mknod /dev/fuse c 10 229 && mknod /dev/loop-control c 10 237")
    site.run(1, "for n in {0..255}; do test -e /dev/loop$n || mknod /dev/loop$n b 7 $n; done")

    assert "10.0.0.3" in site.follow(*blocks("mount.md"))
    assert site.run(1, "debugfs -R 'cat greeting' alpha.img").stdout == b"hello\n"
    assert {one["name"] for one in site.json(2, "dog vdi list")} == {"alpha"}


def test_encryption(site):
    """The service reads the key that root has made, and cryptsetup decrypts what a guest has written."""
    needs("cryptsetup", "openssl", "qemu-io")
    site.values["FILE"] = "/etc/sheepdog/keys/alice"
    site.values["alice 20G"] = "alice 8M"
    guest = "qemu-io -f raw -c 'write -P 7 0 1M' 'nbd+unix:///alice?socket=/run/sheepdog/nbd.sock'"

    site.follow(*blocks("encryption.md"), before={"dog vdi read": guest})

    assert site.path(1, f"{WORK}/alice.raw").read_bytes() == b"\7" * (1 << 20) + bytes(7 << 20)
    del site.values["FILE"]


def test_nbd(site):
    """QEMU's user opens a volume on the socket, and a client with a certificate on the network."""
    needs("nbdcopy")
    load(site, "alice")

    site.follow(*blocks("nbd.md"))

    site.run(2, "dog cluster certificate client guest.pem alice && dog cluster certificate split guest.pem guest")
    assert site.run(2, f"nbdcopy 'nbds://10.0.0.1/alice?tls-certificates={WORK}/guest' -").stdout == IMAGE


def test_nvme(site):
    """The node offers an attached volume on its portal, and accepts the secret that nvme-cli makes."""
    needs("nvme")
    site.values["HOST_NQN"] = "nqn.2014-08.org.example:client"
    site.configure(1, 'nvme = "10.0.0.1:4420"\n')
    site.run(1, f"{RESTART} && dog vdi create data 1G")

    assert "-a 10.0.0.1 -s 4420" in site.follow(*blocks("nvme.md"))


def test_openstack(site):
    """The certificate for Cinder admits a client from another host."""
    site.follow(*blocks("openstack.md"))

    assert b"10.0.0.3" in site.run(4, "dog node list -a 10.0.0.1 --certificate cinder.pem").stdout


def test_mirror(site):
    """A volume reaches a second cluster, and the schedule is stored."""
    site.renumber(7, "10.1.0.1")
    token = site.values["sheep1_…"]
    site.start_alone(7)
    site.values["sheep1_…"] = token
    site.run(7, "dog cluster certificate administrator site2.pem")
    for host in site.running:
        site.run(host, "cp site2.pem /etc/sheepdog")
    load(site, "web-1 -c 1", "web-2 -c 1")

    site.follow(*blocks("mirror.md"))

    site.run(7, "dog vdi mirror promote web-1 web-2")
    assert site.has_image(7, "web-2")
    site.run(1, "dog cluster schedule remove second-site")
    site.stop(7)


def test_faults_and_upgrade(site):
    """The commands that steer recovery work, and so do the steps of an upgrade."""
    load(site, "web01")
    site.follow(*blocks("faults.md"))
    site.run(1, "dog cluster recover enable && dog node recovery set-throttle 0 0")

    site.follow(*blocks("upgrade.md"))

    assert site.is_whole(1)


def test_only_data_disk(site):
    """A host of the tutorial gets a new data disk, and recovery fills it."""
    load(site, "web01")
    site.run(1, HEALTHY)

    site.follow(*blocks("runbooks.md", "## Replace a disk"))

    assert site.is_whole(2) and site.run(2, "findmnt -S /dev/sdc && ! findmnt -S /dev/sdb").stdout


def test_maintenance(site):
    """A host goes into maintenance and is then removed, and disks come and go. The volume stays intact."""
    load(site, "web01")
    site.run(1, HEALTHY)
    site.type(1, "sheep init --show-token")
    disks = "install -d -o sheepdog /disk2 /disk3 && dog node md plug /disk2"
    steps = {"dog node drain 10.0.0.3": partial(site.join, 4), "dog node md plug /disk3": partial(site.run, 2, disks)}

    site.follow(*blocks("maintenance.md"), before=steps)

    assert site.is_whole(4) and not site.path(3, "/etc/sheepdog/sheep.toml").exists()


def test_prepare_and_reinstall_hosts(hosts):
    """Hosts join with used disks and with their own file system. One is reinstalled at its address in both ways."""
    needs("mkfs.xfs")
    hosts.follow(*blocks("hosts.md", "### A static address"))
    hosts.run(3, "mkfs.ext4 -q /dev/sdb")
    hosts.follow(*blocks("hosts.md", "### Let Sheepdog format them"), anywhere=3)
    hosts.follow(*blocks("hosts.md", "### Use your own file system"), anywhere=2)
    load(hosts, "web01")
    assert hosts.is_whole(2)

    save, restore = blocks("hosts.md", "### Keep its data")
    hosts.follow(save, anywhere=3)
    hosts.reinstall(3)
    hosts.run(3, "useradd --system another")  # it takes the id that sheepdog had
    hosts.follow(restore, anywhere=3)
    assert hosts.is_whole(3)

    hosts.reinstall(3)
    hosts.follow(*blocks("hosts.md", "### Rebuild its data"))
    assert hosts.is_whole(3)


def test_tls(hosts):
    """A renewed certificate works after a rotation of the cluster's secrets, and no longer once it is revoked."""
    hosts.start_tutorial()
    load(hosts, "web02")
    remote = "dog vdi list -a 10.0.0.1 --certificate admin.pem"

    hosts.follow(*blocks("tls.md", "## Issue certificates"), *blocks("tls.md", "## Rotation"))
    assert b"web02" in hosts.run(4, remote).stdout

    hosts.follow(*blocks("tls.md", "## Revocation"))
    assert hosts.run(4, remote, check=False).returncode and hosts.has_image(2)


def test_ipv6(hosts):
    """Two hosts form a cluster over IPv6, in different zones."""
    for host in (1, 2):
        hosts.run(host, f"ip address flush dev wire && ip address add fd00:7::{host}/64 dev wire nodad")

    assert "fd00:7::1" in hosts.follow(*blocks("hosts.md", "### IPv6"))
    load(hosts, "web01")
    assert hosts.has_image(2) and len({node["zone"] for node in hosts.json(1, "dog node list")}) == 2


def test_witness_and_voters(hosts):
    """Two hosts get a witness, whose vote then moves to a new host."""
    hosts.follow(*blocks("cluster-drivers.md", "### Two hosts and a witness"))
    hosts.join(4)

    steps = {"dog cluster add-voter": partial(hosts.join, 5)}
    hosts.follow(*blocks("cluster-drivers.md", "### Changing the voters"), before=steps)

    voters = hosts.json(1, "dog cluster driver")["status"]["voters"]
    assert "10.0.0.4:7100" in voters and "10.0.0.5:7100" in voters


def test_lost_writes_and_stopped_nodes(hosts):
    """The only host with the newest writes is lost. Its disk can be exported, and the other host continues."""
    hosts.follow(*blocks("cluster-drivers.md", "### Two hosts and a witness"))
    load(hosts, "vm1")
    hosts.run(1, HEALTHY)
    hosts.stop(1)
    hosts.run(2, "echo newer | dog vdi write vm1")
    hosts.stop(2)
    for host in (1, 2):
        hosts.run(host, f"cp -a /var/lib/sheepdog /mnt/host{host} && cp -a /var/lib/sheepdog-disks/* /mnt/disk{host}")

    hosts.follow(*blocks("damaged-files.md"))
    assert hosts.path(1, f"{WORK}/vm1.raw").read_bytes() == b"newer\n" + IMAGE[6:]

    hosts.run(1, "systemctl start sheepdog")
    hosts.wait_health("10.0.0.2")
    hosts.follow(*blocks("disks.md", "## After a total outage"), exits={"dog node remove --lost 10": 1})
    assert hosts.has_image(1, "vm1")


def test_local_access(hosts):
    """A new cluster has the mode socket, and one with the mode loopback changes to it."""
    new, one_volume, switch = blocks("security.md")
    assert "socket" in hosts.follow(new)
    hosts.run(1, "groupadd web01")
    hosts.follow(one_volume)
    hosts.follow(*blocks("sheep.md", "## As a service"))
    assert hosts.run(1, "stat -c %G /run/sheepdog/web01.sock").stdout == b"web01\n"

    hosts.type(2, "sheep init --yes --copies 1")
    hosts.running = [2]
    hosts.follow(switch, anywhere=2)

    assert b"socket" in hosts.run(2, "dog cluster local-access").stdout


def test_nodes_by_hand_and_several_processes(hosts):
    """A node runs without a configuration, and a host joins with one node for each disk."""
    hosts.run(3, "mkdir /disk1 /disk2")
    hosts.follow(*blocks("sheep.md", "## Start a node by hand"), anywhere=3)
    hosts.run(3, "dog vdi import debian.qcow2 web01")
    hosts.start_alone(1)
    hosts.run(2, "mkdir -p /disk1/sheepdog /disk2/sheepdog")

    hosts.follow(*blocks("sheep.md", "## Several disks, several processes"), anywhere=2)

    assert hosts.has_image(3) and len(hosts.json(1, "dog node list")) == 3


def test_raft_by_hand(hosts):
    """Three hosts with the page's secret and list of voters form a cluster."""
    secret, voters = blocks("cluster-drivers.md", "### Configure Raft by hand")
    for host in hosts.running:
        own = f'directory = "/var/lib/sheepdog"\nmyaddr = "10.0.0.{host}"\n'
        hosts.path(host, "/etc/sheepdog").mkdir()
        hosts.path(host, "/etc/sheepdog/sheep.toml").write_text(own + voters.text)
    hosts.follow(secret)
    for host in (2, 3):
        shutil.copy(hosts.path(1, "/etc/sheepdog/raft-secret"), hosts.path(host, "/etc/sheepdog"))

    for host in hosts.running:
        hosts.run(host, "sheep --config /etc/sheepdog/sheep.toml >/dev/null 2>&1")

    hosts.run(1, "until dog node list | grep 10.0.0.3; do sleep 1; done")
    assert hosts.json(1, "dog cluster driver")["status"]["voters"].count(":7100") == 3


def test_plugins(hosts):
    """A cluster runs on the store that ``dog plugin new`` writes."""

    def install():
        """Does what pip would."""
        project = hosts.path(1, f"{WORK}/sheepdog-store-mystore")
        groups = tomllib.loads((project / "pyproject.toml").read_text())["project"]["entry-points"]
        for host in (1, 2):
            (site,) = hosts.path(host, "/opt/sheepdog/lib").glob("*/site-packages")
            (site / "mystore.pth").write_text(f"{WORK}/{project.name}/src\n")
            (info := site / "sheepdog_store_mystore-1.dist-info").mkdir()
            (info / "METADATA").write_text("Name: sheepdog-store-mystore\nVersion: 1\n")
            lines = (f"[{group}]\n{name} = {value}\n" for group in groups for name, value in groups[group].items())
            (info / "entry_points.txt").write_text("".join(lines))

    hosts.follow(*blocks("modules.md"), anywhere=3)
    hosts.follow(*blocks("plugins.md"), before={"dog plugin list": install})

    assert hosts.path(3, f"{WORK}/sheepdog-module-later/pyproject.toml").exists()
    assert b"mystore" in hosts.run(2, "dog cluster info -v").stdout
