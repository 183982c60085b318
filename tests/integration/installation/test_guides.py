"""The commands of the guides, read from their pages and run on the hosts of ``guide_hosts``.

Most tests share the tutorial's cluster, and start without volumes. The last of them removes a host.
"""

import re
import shutil
import tomllib
from functools import partial

import pytest
from guide_hosts import HEALTHY, IMAGE, WORK, bare_hosts
from tests.guides import DOCS, blocks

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
OWN_PROGRAMS = "mount -t tmpfs -o mode=755 tmpfs /usr/local/bin"  # /usr is read-only
# A container cannot give QEMU its own namespaces and control groups.
LIBVIRT = f"""set -e; {OWN_PROGRAMS}
mkdir -p /etc/libvirt /root/.ssh /var/lib/libvirt/boot && ln -s /run /var/run
mkdir /var/lib/usbutils && touch /var/lib/usbutils/usb.ids
echo 'ssh-ed25519 AAAA operator' >/root/.ssh/id_ed25519.pub
printf '%s\\n' 'user = "libvirt-qemu"' 'group = "libvirt-qemu"' 'security_driver = "none"' 'namespaces = []' \\
    'cgroup_controllers = []' 'remember_owner = 0' >/etc/libvirt/qemu.conf
printf '%s\\n' 'auth_unix_ro = "none"' 'auth_unix_rw = "none"' >/etc/libvirt/libvirtd.conf
for daemon in virtlogd libvirtd; do systemd-run --unit=$daemon-of-test --service-type=notify $daemon; done"""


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


def load_tutorial(hosts):
    """The tutorial's volume and snapshot, which are all that the first example of a guide may need."""
    hosts.run(1, "dog vdi import debian.qcow2 web01 && dog vdi snapshot -s monday web01")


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
    assert "socket" in site.follow(blocks("security.md")[0])
    assert "web01" in site.follow(blocks("tls.md")[0])


def test_stopped_node(site):
    """The files of a stopped node pass the check, and the node returns."""
    load_tutorial(site)

    site.follow(blocks("damaged-files.md")[0], anywhere=3)

    assert site.is_whole(3)


def test_volumes(site):
    """The page's volume keeps its data through snapshots, a rollback, an export, and the load of a saved cluster."""
    load_tutorial(site)

    site.follow(*blocks("volumes.md"))

    assert site.has_image(2) and site.has_image(3, "-s tuesday web01")
    assert site.path(1, f"{WORK}/web03.img.zst").stat().st_size > len(IMAGE)


def test_attachments(site):
    """After the page's migration, only its target can write."""
    load(site, "web01")

    site.follow(*blocks("attachments.md"))

    assert [site.run(host, "echo x | dog vdi write web01", check=False).returncode == 0 for host in (2, 3)] == [0, 1]


def test_trash(site):
    """A deleted volume comes back with its data, and a purged one is gone."""
    load_tutorial(site)

    site.follow(*blocks("trash.md"), before={"dog vdi trash purge": "dog vdi create old 1G && dog vdi delete old"})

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
    load_tutorial(site)
    site.run(1, "echo x | dog vdi write web01 3M")

    assert site.follow(*blocks("changed-blocks.md")).count(str(3 << 20)) >= 2


def test_moves_and_jobs(site):
    """Volumes keep their data when they move to another redundancy and class, and jobs can be followed by their ids."""
    first, classes = blocks("move.md")
    load_tutorial(site)
    site.follow(first)
    for host in site.running:
        site.configure(host, 'disk-class = ["ssd"]\n')
        site.run(host, f"{RESTART} && {HEALTHY}")

    site.follow(classes)
    site.values[" ID"] = " " + site.json(1, "dog cluster jobs --all")[0]["id"]
    site.follow(*blocks("jobs.md"))

    assert all(site.has_image(2, volume) for volume in ("web01", "web02"))


def test_rest_and_tenants(site):
    """REST answers on loopback, also for a tenant, and then on the network with TLS."""
    needs("curl")
    local, remote = blocks("rest.md")[:2], blocks("rest.md")[2:]

    assert '"db01"' in site.follow(*local)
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

    load_tutorial(site)
    site.run(1, "AWS_ENDPOINT_URL=http://127.0.0.1:8000 AWS_DEFAULT_REGION=any AWS_EC2_METADATA_DISABLED=true")
    site.run(1, 'mkdir /mnt/records && curl --fail -X PUT -H "X-Auth-Token: $TOKEN" $AWS_ENDPOINT_URL/v1/s3/bucket')
    changed = "echo newer | dog vdi write web01 && dog vdi schedule web01 --daily 3"
    site.follow(*blocks("backup.md"), before={"dog vdi rename web01 ": changed})

    assert site.has_image(2) and site.has_image(2, "-s monday web01-old") and not site.has_image(2, "web01-old")
    assert b"web01-old" in site.run(1, "dog vdi schedule list").stdout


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
    load_tutorial(site)

    site.follow(*blocks("nbd.md"))

    site.run(2, "dog cluster certificate client guest.pem web01 && dog cluster certificate split guest.pem guest")
    assert site.run(2, f"nbdcopy 'nbds://10.0.0.1/web01?tls-certificates={WORK}/guest' -").stdout == IMAGE


def test_nvme(site):
    """The node offers an attached volume on its portal, and accepts the secret that nvme-cli makes."""
    needs("nvme")
    site.values["HOST_NQN"] = "nqn.2014-08.org.example:client"

    assert "-a 10.0.0.1 -s 4420" in site.follow(*blocks("nvme.md"))


def test_libvirt(site):
    """A libvirtd of the system starts a clone of the tutorial's snapshot as its own user, and adds a disk to it."""
    needs("libvirtd", "virt-install", "xorrisofs")
    load_tutorial(site)
    site.run(2, LIBVIRT)
    site.values["virt-install "] = "virt-install --boot emulator=/usr/local/bin/qemu-reconnect --network none "
    site.values["--memory 2048"] = "--memory 128"

    try:
        shown = site.follow(*blocks("libvirt.md"), anywhere=2)
        for disk in (0, 1):
            write = f'qemu-io -d /machine/peripheral/virtio-disk{disk}/virtio-backend "write -P 7 4M 4k"'
            site.run(2, f"virsh qemu-monitor-command alice --hmp '{write}'")
        qemu = site.run(2, "ps -ww -o user:20=,args= $(cat /run/libvirt/qemu/alice.pid)").stdout.decode()
    finally:
        site.run(2, "virsh destroy alice; systemctl stop libvirtd-of-test virtlogd-of-test", check=False)

    documented = (DOCS / "libvirt.md").read_text().split("```xml\n")[1].partition("```")[0]
    assert all(line in shown for line in documented.splitlines() if "<reconnect" not in line)
    assert qemu.startswith("libvirt-qemu ") and '"reconnect-delay":7200' in qemu and "cloudinit.iso" in qemu
    assert site.run(3, "dog vdi read alice 0 4100K").stdout == IMAGE[: 4 << 20] + b"\7" * 4096
    assert site.run(3, "dog vdi read alice-data 4M 4K").stdout == b"\7" * 4096 and site.has_image(3)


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
    load(site, "web01 -c 1")

    site.follow(*blocks("mirror.md"))

    site.run(7, "dog vdi mirror promote web01")
    assert site.has_image(7)
    site.run(1, "dog cluster schedule remove second-site")
    site.stop(7)


def test_faults_and_upgrade(site):
    """The commands that steer recovery work, and so do the steps of an upgrade."""
    load(site, "web01")
    site.follow(*blocks("faults.md"))
    site.run(1, "dog node recovery set-throttle 0 0")

    site.follow(*blocks("upgrade.md"))

    assert site.is_whole(1)


def test_only_data_disk(site):
    """A host of the tutorial gets a new data disk, and recovery fills it."""
    load(site, "web01")
    site.run(1, HEALTHY)

    site.follow(*blocks("runbooks.md", "## Replace a disk"))

    assert site.is_whole(2) and site.run(2, "findmnt -S /dev/sdc && ! findmnt -S /dev/sdb").stdout


def test_remove_disk(site):
    """A host gives up one of its two disks, which is then blank, and gets less weight."""
    site.run(3, "dog node md plug --force --erase /dev/sdc && dog cluster reweight")
    load(site, "web01")
    site.run(1, HEALTHY)
    weights = [node["vnodes"] for node in site.json(1, "dog node list")]

    site.follow(*blocks("runbooks.md", "## Remove a disk for good"))

    assert site.is_whole(3) and site.run(3, "! blkid -p /dev/sdc && grep -c sheepdog /etc/fstab").stdout == b"1\n"
    assert site.json(1, "dog node list")[2]["vnodes"] < weights[2]


def test_maintenance(site):
    """A host goes into maintenance and is then removed, and disks come and go. The volume stays intact."""
    load(site, "web01")
    site.run(1, HEALTHY)
    site.type(1, "sheep init --show-token")
    disks = "install -d -o sheepdog /disk2 /disk3 && dog node md plug /disk2"
    steps = {"dog node drain 10.0.0.3": partial(site.join, 4), "dog node md plug /disk3": partial(site.run, 2, disks)}

    site.follow(*blocks("maintenance.md"), before=steps)

    assert site.is_whole(4) and not site.path(3, "/etc/sheepdog/sheep.toml").exists()


def test_proxmox_hosts_and_uninstalling(hosts):
    """Three hosts store data and a fourth does not, as the plugin needs them. Uninstalling leaves nothing of that."""
    hosts.run(1, f"{OWN_PROGRAMS} && echo 'USERGROUPS_ENAB yes' >/etc/login.defs")  # as on Debian
    hosts.follow(*blocks("getting-started.md", "## Install"), *blocks("proxmox.md"))
    assert [node["vnodes"] > 0 for node in hosts.json(4, "dog node list")] == [True, True, True, False]
    for host in (1, 4):
        config = tomllib.loads(hosts.path(host, "/etc/sheepdog/sheep.toml").read_text())
        assert (config["myaddr"], config["local-access"]) == (f"10.0.0.{host}", "socket")
    assert hosts.run(1, "/usr/local/bin/dog node list").stdout

    shut_down, remove = blocks("runbooks.md", "## Uninstall Sheepdog")
    hosts.follow(shut_down)
    hosts.stop(1, by=0)
    hosts.running = [1]
    hosts.follow(remove)

    files = "find /etc /opt /var/lib /usr/local/bin -name '*sheep*' -o -name dog"
    left = f"{files}; grep sheepdog /etc/fstab /etc/passwd /etc/group; blkid -p /dev/sdb"
    assert hosts.run(1, left, check=False).stdout == b""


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
    remote = "dog vdi list -a 10.0.0.1 --certificate admin.pem"

    hosts.follow(*blocks("tls.md", "## Issue certificates"), *blocks("tls.md", "## Rotation"))
    assert b"web01" in hosts.run(4, remote).stdout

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

    hosts.follow(*blocks("damaged-files.md")[1:])
    assert hosts.path(1, f"{WORK}/vm1.raw").read_bytes() == b"newer\n" + IMAGE[6:]

    hosts.run(1, "systemctl start sheepdog")
    hosts.wait_health("10.0.0.2")
    hosts.follow(*blocks("disks.md", "## After a total outage"), exits={"dog node remove --lost 10": 1})
    assert hosts.has_image(1, "vm1")


def test_local_access(hosts):
    """A new cluster has the mode socket, and one with the mode loopback changes to it."""
    show, one_volume, switch = blocks("security.md")
    hosts.start_alone(1)
    assert "socket" in hosts.follow(show)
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
