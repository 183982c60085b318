"""The steps that docs/upgrade.md lists for each release work on hosts with systemd, with data of an old release."""

import re

import pytest
from guide_hosts import WAIT_S, bare_hosts
from tests.faults.upgrades import install_release
from tests.guides import DOCS, blocks

from sheepdog.testing.processes.cluster import wait_until

REPOSITORY = "/mnt/backups"
AS_USER = "setpriv --reuid {0} --regid {0} --init-groups"
COMMAND = re.compile(r"`((?:sheep|dog|chmod|chown|systemctl) [^`]*)`")
REMEDY = "chown -R sheepdog"  # only for those who have changed the modes of all files
# What the operator types for each command of the page, or None if the text only mentions it.
TYPED = {
    "dog vdi drive": "{} web01",
    "dog vdi delete web01@monday": None,
    "dog cluster degraded-writes on": "{}",
    "chmod o-rwx": f"{{}} {REPOSITORY}",
    REMEDY: f"{{}} {REPOSITORY}",
    "systemctl edit sheepdog": None,  # needs an editor, so add_to_unit() writes its file
    "dog backup check REPOSITORY --against-cluster": f"dog backup check {REPOSITORY} --against-cluster",
}


def steps_to(release):
    """The text of that release's section."""
    page = (DOCS / "upgrade.md").read_text(encoding="utf-8")
    return re.search(rf"^### To {release}\n(.*?)(^#|\Z)", page, re.DOTALL | re.MULTILINE)[1]


def test_each_command_of_the_steps_is_typed():
    """A step that the page gains must join the tests below."""
    releases = re.findall(r"^### To (\S+)", (DOCS / "upgrade.md").read_text(encoding="utf-8"), re.MULTILINE)

    assert {command for release in releases for command in COMMAND.findall(steps_to(release))} == set(TYPED)


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        yield made


def start_old_site(hosts, release, place, user):
    """The cluster has a volume, and a repository with backups of the service's user and one of root."""
    hosts.release = install_release(release, place).parent
    hosts.values[" --disk /dev/sdb"] = ""  # these releases take no devices
    hosts.follow(*blocks("getting-started.md", "## Create the cluster"))
    hosts.run(1, "dog vdi create web01 20M && dog vdi write web01 <debian.qcow2")
    hosts.run(1, f"install -d -m 755 -o {user} -g {user} {REPOSITORY}")
    hosts.run(1, f"umask 027; {AS_USER.format(user)} dog backup run {REPOSITORY}")
    change(hosts)
    hosts.run(1, f"umask 022; dog backup run {REPOSITORY}")
    hosts.run(1, f"find {REPOSITORY} -type d -exec chown {user}: {{}} +")  # a large repository has them all already
    assert hosts.run(1, f"find {REPOSITORY} -type f -user root").stdout


def change(hosts):
    hosts.run(1, "head -c 4096 /dev/urandom | dog vdi write web01 16M 4096")


def type_steps(hosts, release):
    for command in COMMAND.findall(steps_to(release)):
        if TYPED[command] and command != REMEDY:
            hosts.type(1, TYPED[command].format(command))


def add_to_unit(hosts, host, lines):
    file = hosts.path(host, "/etc/systemd/system/sheepdog.service.d/override.conf")
    file.parent.mkdir(exist_ok=True)
    file.write_text(lines)
    hosts.run(host, "systemctl daemon-reload")


def assert_scheduled_backups_work(hosts):
    """The node itself saves a change and reads the whole repository, and no other user can."""
    change(hosts)
    for name, command in (("save", f"run {REPOSITORY} --last 7"), ("verify", f"check {REPOSITORY} --read-all")):
        hosts.run(1, f"dog cluster schedule {name} 'backup {command}' --every 1m")
    wait_until(lambda: all(one["last"] or one["error"] for one in schedules(hosts)), "the runs", timeout_s=WAIT_S)
    assert [one["error"] for one in schedules(hosts) if one["error"]] == []
    hosts.run(1, "dog cluster schedule remove save && dog cluster schedule remove verify")
    assert hosts.run(1, f"{AS_USER.format('libvirt-qemu')} ls {REPOSITORY}", check=False).returncode


def schedules(hosts):
    return hosts.json(1, "sleep 2; dog cluster schedule list")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_steps_after_release_1_3(hosts, tmp_path):
    """Scheduled backups outlast the steps although root has made one, and the remedy for a wrong chmod works."""
    start_old_site(hosts, "1.3.0", tmp_path / "released", user="sheepdog")

    hosts.upgrade_stopped()
    type_steps(hosts, "1.4")
    type_steps(hosts, "1.5")

    assert_scheduled_backups_work(hosts)
    assert hosts.json(1, "dog cluster degraded-writes")["on"]
    check = f"{AS_USER.format('sheepdog')} dog backup check {REPOSITORY} --read-all"
    assert hosts.run(1, f"chmod -R o-rwx {REPOSITORY} && {check}", check=False).returncode
    hosts.type(1, TYPED[REMEDY].format(REMEDY))
    hosts.run(1, check)
    hosts.run(1, f"dog backup restore {REPOSITORY} web01 --as restored")
    assert hosts.has_image(2, "restored")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_steps_after_release_1_1(hosts, tmp_path):
    """A classic cluster takes the steps of all releases, and then has its data and today's behaviour after a reboot."""
    hosts.values[" --local-access socket"] = ""  # that release lacks it
    start_old_site(hosts, "1.1.0", tmp_path / "released", user="root")

    hosts.upgrade_stopped()
    type_steps(hosts, "1.2")
    for host in hosts.running:
        settings = re.findall(r"`([\w-]+ = \w+)`", steps_to("1.2"))
        hosts.configure(host, "".join(f"{line}\n" for line in settings))
        add_to_unit(hosts, host, re.search(r"```ini\n(.*?)```", steps_to("1.3"), re.DOTALL)[1])
    hosts.follow(*blocks("thin.md")[:1])
    for release in ("1.3", "1.4", "1.5"):
        type_steps(hosts, release)
    hosts.reboot(2)

    assert settings and hosts.is_whole(2)
    assert b"libvirt-guests" in hosts.run(2, "systemctl show -P Before sheepdog").stdout
    assert hosts.json(1, "dog cluster degraded-writes")["on"]
    assert_scheduled_backups_work(hosts)
