"""The faults of disks that return errors (``system.errors``), alone and around power cuts and reboots."""

import os
import re
from contextlib import suppress

from sheepdog.errors import SheepdogError
from sheepdog.model.journal_entry import scan
from sheepdog.toolkit.filestore.disk import LABEL_FILE
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import GivingUp
from sheepdog_cli.dog.session import Quit
from sheepdog_store_packs import log_format

from . import limits
from .system.errors import Trouble
from .system.kernel import sleep
from .system.storage import PAGE

LOGS = ("/log", "/strip_log0", "/strip_log1")


class DiskErrors:
    """A part of ``Faults``."""

    def _around_a_start(self, host, what, action):
        """While the nodes run, or before they start again after a kill, a power cut, or one on all hosts."""
        how = self.random.choice(("running", "running", "killed", "host", "all"))
        if how == "running":
            self._strike(host, what, action)
        elif how == "killed":
            self._strike(host, f"kill {host.name}, and {what}", lambda: [node.kill() for node in host.nodes])
            action()
        else:
            self._while_dark(host, what, action, everywhere=how == "all")
        self.world.burst()

    def _while_dark(self, host, what, action, *, everywhere):
        hosts = []

        def cut():
            hosts.extend(self.world.hosts if everywhere else [host])
            kept = self.random.choice(self.world.plan.survivals)
            for one in hosts:
                one.cut_power(kept)
            action()

        self._strike(host, f"power cut on {'all hosts' if everywhere else host.name}, and {what}", cut)
        for one in self.random.sample(hosts, len(hosts)):
            sleep(self.random.choice((0, 0.1, 1)))
            self.world.note(f"{one.name} has power")
            one.restore_power()

    # ---- reads

    def bad_sectors(self, host):
        """Some pages of a few files are unreadable until they are written, or for a while."""
        spoiled, chance = [], self.random

        def spoil():
            found = [(path, file) for path, file in host.node_files() if file.pages.keys() - file.history.keys()]
            kinds = [[one for one in found if one[0].endswith(ends)] or found for ends in (".pack", ".pack", LOGS, "")]
            for path, file in [chance.choice(chance.choice(kinds)) for _ in range(chance.randint(1, 3)) if found]:
                if limits.may_damage(self.world, host, path, bit=False):
                    pages = sorted(file.pages.keys() - file.history.keys())
                    used = [page for page in pages if any(file.pages[page])] or pages
                    bad = {chance.choice(chance.choice((used, used, used[-3:], pages))) for _ in range(3)}
                    self.world.note(f"the pages {sorted(bad)} of {host.name}:{path} are unreadable")
                    file.unreadable |= bad
                    spoiled.append((file, bad))
                    if path.endswith(LABEL_FILE):  # the node gives such a disk up, and the operator plugs it again
                        self.world.failing.add(host.name)

        self._around_a_start(host, f"bad sectors on {host.name}", spoil)
        if chance.random() < 0.4:
            self._last()
            self.world.note(f"the sectors of {host.name} are readable again")
            for file, bad in spoiled:
                file.unreadable -= bad

    def _trouble(self, host, what, **rates):
        (name, disk), allowed = self._disk(host), {}
        self.world.lacks_files = True  # the node may give the disk up
        self.world.failing.add(host.name)

        def concerns(path):
            if path not in allowed:
                allowed[path] = limits.may_fail(self.world, host, path)
            return allowed[path]

        trouble = Trouble(concerns, **rates)
        self._around_a_start(host, f"{name} has {what} {rates}", lambda: disk.troubles.append(trouble))
        self._last()
        self.world.note(f"{name} works again")
        disk.troubles.remove(trouble)

    def read_errors(self, host):
        """As with a loose cable."""
        self._trouble(host, "read errors", reads=self.random.choice((0.02, 0.3, 1.0)))

    def short_reads(self, host):
        """No error follows, so they must have no effect at all. They last for the rest of the run."""
        self.world.note(f"the reads of {host.name} are short")
        for disk in host.disks.values():
            disk.troubles.append(Trouble(short_reads=0.5))
        self.outage(host)

    # ---- writes

    def failing_writes(self, host):
        """Sometimes the power fails before the page cache has dropped what is lost."""
        rates = {self.random.choice(("writes", "flushes", "flushes")): self.random.choice((0.02, 0.2, 1.0))}
        self._trouble(host, "write errors", **rates)
        if self.random.random() < 0.4:
            self._while_dark(host, "lost pages", lambda: None, everywhere=self.random.random() < 0.5)

    # ---- damage that looks like an interrupted write

    def bad_last_record(self, host):
        """After a power cut, the last record of a write log has a wrong bit."""

        def flip():
            logs = [(path, file, _last_record(path, file)) for path, file in host.node_files() if path.endswith(LOGS)]
            for path, file, place in self.random.sample(logs := [one for one in logs if one[2]], min(1, len(logs))):
                offset = self.random.randrange(place[0], place[0] + self.random.choice((32, place[1])))
                if limits.may_damage(self.world, host, path, bit=True):
                    self.world.note(f"bad bit in {host.name}:{path} at {offset}")
                    file.flip_bit(offset)

        self._while_dark(host, f"damage on {host.name}", flip, everywhere=self.random.random() < 0.8)


def _last_record(path, file):
    """Its offset and length, if the log has one."""
    content = memoryview(file.read(0, (max(file.pages, default=0) + 1) * PAGE))
    if not path.endswith("/log"):
        placed = list(scan(content))
        used = [one for one in placed if one.entry.use == placed[0].entry.use] if placed and not placed[0].at else []
        return used and (used[-1].at, len(used[-1].entry))
    header = log_format.Header.unpack(bytes(content[:PAGE]))
    last = max(log_format._records(content, header) if header else (), key=lambda one: one.number, default=None)
    return last and (last.at, last.length)


def plug_failed_disks(world, operator, problems):
    """The operator gives a node the disks again that it has taken out of service for their errors. That erases them."""
    for address, path in re.findall(r"([\d.]+):\d+: disk (\S+) was removed", "\n".join(problems)):
        host = next(host for host in world.hosts if host.address == address)
        if host.name in world.failing:
            world.note(f"the operator plugs {host.name}:{path} again")
            with suppress(SheepdogError, Quit), operator._session(host) as session:
                session.call(Op.MD_PLUG, body=os.fsencode(path) + bytes(512), variant=GivingUp.FORCE.after(b""))
