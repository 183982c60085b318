"""Everything that can be done to volumes, in two clusters that share a repository, against a model of every byte.

Short operations change the model directly. A long one (backup, restore, mirror, import, export, full clone, promotion,
forget, check) is a ``Job``: it may be killed at any step, or paused there while other operations continue. After every
action the machine reads all names in both clusters. Each must hold what the model says, or a change that the job which
has just run is allowed to make.
"""

from __future__ import annotations

import itertools
import json
import random
import shutil
import time
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from sheepdog.client.volume_state import is_temporary
from sheepdog.errors import NotAttached
from sheepdog.model.ids import is_data
from sheepdog.model.schedule import time_of
from sheepdog.testing.processes.cluster import wait_until

from .launcher import FAULTS
from .repository import Repository
from .sites import INCOMPLETE, PASSPHRASES, Content, Copy

KiB, MiB, HOUR, DAY = 1 << 10, 1 << 20, 3600, 86400
NAMES = ("v0", "v1", "v2")
SIZE_MAX = 4 * MiB
CREATE = "request 0x1 "  # the steps that create an object
WAIT_S = 1.5  # after which a backup is taken to wait for the paused command
seeds = st.integers(0, 1 << 32)

# Actions, each as often as it is named.
GUESTS = "create create write write scatter discard resize resize snapshot change_key backup"
CATALOG = (
    "roll_back roll_back roll_back swap swap rename delete trash delete_snapshot clone create backup backup mirror"
)
BACKUPS = "backup backup backup restore restore forget check mishap write resize roll_back"
MIRRORS = "mirror mirror mirror promote fail_back write write roll_back"
OTHERS = "import_image export copy tick tick set_clock set_clock write diff diff fence move flatten"

STORIES = (
    "create backup_all swap write backup_all",
    "create mirror swap write mirror",
    "resize write backup roll_back write backup resize backup",
    "resize write mirror roll_back mirror",
    "create_encrypted change_key write roll_back",
    "mirror write mirror! promote write_there resume fail_back",
    "backup write check! backup resume",
    "backup create_there backup_there backup",
    "set_clock write set_clock write backup",
    "tick write tick",
    "snapshot copy! resume copy",
    "backup restore! restore resume",
    "backup mirror delete create backup mirror",
    "backup mishap mishap",
    "snapshot write clone backup mirror move write flatten backup mirror diff roll_back",
    "template scatter backup mirror snapshot scatter discard snapshot diff backup mirror resize roll_back flatten",
    "snapshot write backup mirror trash write backup mirror roll_back",
    "snapshot discard resize snapshot diff roll_back write snapshot diff fence",
)
"""Orders that chance alone rarely finds. All actions prefer one name, and ``!`` makes a fault certain."""


class Finding(BaseException):
    """Hypothesis lets this through. It would repeat a failing example, on clusters that are not empty any more."""


@dataclass
class Job:
    """A long operation.

    :param allows: whether it may turn what a name of a site holds into something else.
    :param ended: checks its result.
    :param seen: what each name of each site has held since it began.
    :param saves: the site that it backs up, and ``forgets`` those whose backups it may remove.
    :param calm: nothing has disturbed it, so it must succeed where it can.
    """

    allows: object = lambda site, name, old, new: False
    ended: object = lambda job, result: None
    command: object = None
    seen: dict = field(default_factory=dict)
    saves: object = None
    forgets: tuple = ()
    calm: bool = True

    def contents(self, site, name=None):
        """What the volumes of that name, or of any, have held since the job began."""
        names = NAMES if name is None else [name]
        return [one for name in names for one in self.seen[site.label, name] if isinstance(one, Content)]


class Lifecycle(RuleBasedStateMachine):
    """The test sets ``sites``, ``launcher``, ``clock``, ``base``, ``seed``, ``examples`` and ``counts``."""

    now = None  # by the clock of the schedules

    def __init__(self):
        super().__init__()
        self.number = next(self.examples)
        self.directory = self.base / f"example{self.number}"
        self.directory.mkdir()
        self.repository = Repository(self.directory / "repository")
        self.numbers = itertools.count()
        self.paused = None
        self.ahead_s = 0
        self.favourite = None
        self.with_fault = False
        self.log = []
        self.failed = False
        for passphrase in PASSPHRASES:
            (self.directory / passphrase).write_text(passphrase)
        for site in self.sites:
            site.holds, site.snapshots = dict.fromkeys(NAMES), {name: {} for name in NAMES}

    # ---- rules: Hypothesis leaves some out of each example, so that the others meet more often

    @rule(seed=seeds)
    def guests(self, seed):
        self.act(seed, GUESTS)

    @rule(seed=seeds)
    def catalog(self, seed):
        self.act(seed, CATALOG)

    @rule(seed=seeds)
    def backups(self, seed):
        self.act(seed, BACKUPS)

    @rule(seed=seeds)
    def mirrors(self, seed):
        self.act(seed, MIRRORS)

    @rule(seed=seeds)
    def images_and_clocks(self, seed):
        self.act(seed, OTHERS)

    @rule(seed=seeds)
    def stories(self, seed):
        self.act(seed, None)

    def act(self, seed, actions):
        self.random = random.Random(f"{self.seed} {self.number} {next(self.numbers)} {seed}")
        try:
            if self.chance(0.3):
                self.resume()
            if actions is None or self.chance(0.15):
                self.tell(self.random.choice(STORIES))
            else:
                self.do(self.random.choice(actions.split()), self.sites[self.chance(0.25)])
        except BaseException as error:
            self.give_up(error)

    def do(self, action, site):
        if not self.volumes(self.sites[0]):
            self.create(self.sites[0])
        self.with_fault = action.endswith("!")
        action = action.rstrip("!")
        getattr(self, action.removesuffix("_there"))(self.sites[1] if action.endswith("_there") else site)
        self.reconcile()

    def tell(self, story):
        self.log.append(f"story: {story}")
        self.favourite = self.pick(self.volumes(self.sites[0]))
        for action in story.split():
            self.do(action, self.sites[0])
            if self.chance(0.1):
                self.do(self.random.choice(CATALOG.split()), self.sites[0])
        self.favourite = None

    def give_up(self, error):
        self.failed = True
        print(f"seed {self.seed}, example {self.number}:", *self.log, sep="\n  ")
        raise Finding from error

    def chance(self, probability):
        return self.random.random() < probability

    def volumes(self, site):
        return [name for name in NAMES if isinstance(site.holds[name], Content)]

    def pick(self, names):
        """One of these names, or of tuples that begin with one; the favourite if possible."""
        liked = [one for one in names if self.favourite in (one if isinstance(one, tuple) else [one])]
        return self.random.choice(sorted(liked or names)) if names else None

    def free_name(self, site):
        return self.pick([name for name in NAMES if site.holds[name] is None])

    # ---- running dog

    def start(self, site, words, **how):
        self.log.append(f"{time.strftime('%M:%S')} {site}: dog {' '.join(map(str, words))} {how or ''}")
        return self.launcher.start(site.address, words, clock_s=self.ahead_s, **how)

    def dog(self, site, *words, check=True):
        result = self.start(site, words).finish()
        self.log.append(f"    -> {result.code} {result.err[:300]!r}")
        assert not (check and result.code), f"dog {words} ended with {result}"
        return result

    def long(self, site, words, job, steps, critical=CREATE):
        """Runs the job, perhaps with a fault at one of about so many steps, or at one of the ``critical`` ones."""
        kinds = FAULTS[:2] if self.paused else (*FAULTS, *FAULTS[2:])
        how = {}
        if self.with_fault or self.chance(0.1 if self.favourite else 0.45):
            how = {"fault": self.random.choice(kinds), "step": self.random.randrange(steps)}
            if self.with_fault and self.chance(0.8):
                how |= {"only": critical, "step": self.random.randrange(2), "fault": self.random.choice(kinds[-2:])}
        job.seen = {(one.label, name): [one.holds[name]] for one in self.sites for name in NAMES}
        job.calm = not self.paused and not how
        job.command = self.start(site, words, **how)
        others = [job]
        if self.paused and job.saves and self.paused.forgets and not job.command.wait(WAIT_S):
            others.append(self.paused)  # a run waits for a program that frees space
            self.paused.command.finish()
            self.paused = None
        assert job.command.wait(), f"dog {words} hangs"
        if job.command.ended is None:
            self.log.append("    paused")
            self.paused = job
        self.settle(*others)

    def resume(self, site=None):
        job, self.paused = self.paused, None
        if job is None:
            return
        self.log.append(f"resume {' '.join(job.command.words)}")
        job.command.finish()
        self.settle(job)

    def settle(self, *jobs):
        """The model has what these jobs have done so far, and those that have ended are judged."""
        for site in self.sites:
            for _ in range(2):  # a sheep ends the order of a dog that was killed or paused; this waits behind it
                site.states.remove("none", "none")
        self.reconcile(*jobs)
        self.repository.learn(self, [*jobs, *filter(None, [self.paused])])
        for job in jobs:
            if (result := job.command.ended) is not None:
                self.log.append(f"    -> {result.code} {result.out[:200]!r} {result.err[:400]!r}")
                self.counts[" ".join(job.command.words[:2]), "ok" if result.code == 0 else "failed"] += 1
                job.ended(job, result)

    def reconcile(self, *jobs):
        jobs = [*jobs, *filter(None, [self.paused])]
        for site in self.sites:
            for name, new in site.look(NAMES).items():
                old = site.holds[name]
                assert new == old or any(job.allows(site, name, old, new) for job in jobs), (
                    f"{name} of {site} holds {new} instead of {old}"
                )
                site.holds[name] = new
        for job in jobs:
            for site in self.sites:
                for name in NAMES:
                    if site.holds[name] not in job.seen[site.label, name]:
                        job.seen[site.label, name].append(site.holds[name])

    # ---- short operations

    def create_encrypted(self, site):
        if not self.free_name(site):
            self.delete(site)
        self.favourite = self.free_name(site)
        self.create(site, encrypted=True)

    def create(self, site, *, encrypted=False):
        if name := self.free_name(site):
            encrypted = encrypted or self.chance(0.15)
            size = self.random.choice((MiB, MiB + 4 * KiB, 2 * MiB, 3 * MiB))
            secret = ["--encrypted", "--passphrase-file", self.directory / "first"] if encrypted else []
            self.dog(site, "vdi", "create", "-z", "20", *secret, name, f"{size}B")
            key = site.read(name).key
            assert bool(key) == bool(secret)
            self.put(site, name, Content(bytes(size), key, frozenset(["first"] if secret else [])))
            self.write(site, name)

    def put(self, site, name, holds):
        site.holds[name] = holds
        if self.paused:
            self.paused.seen[site.label, name].append(holds)

    def write(self, site, name=None, *, zeros=False):
        if name := name or self.pick(self.volumes(site)):
            content = site.holds[name]
            size = len(content.data)
            offset = self.random.choice((0, size // MiB * MiB - MiB, self.random.randrange(0, size, 4 * KiB)))
            length = min(self.random.choice((4 * KiB, MiB, SIZE_MAX)), size - offset)
            data = bytes(length) if zeros else (self.random.randbytes(KiB) * (length // KiB))
            self.log.append(f"{site}: {'discard' if zeros else 'write'} {name} {offset}+{length}")
            with site.opened(name) as (disk, _, _):
                disk.write_zeroes(offset, length, may_free=True) if zeros else disk.write(offset, data)
                disk.flush()
            self.put(site, name, replace(content, data=content.data[:offset] + data + content.data[offset + length :]))

    def scatter(self, site, name=None):
        """A block of each object in one open, which gives a clone overlays."""
        if name := name or self.pick(self.volumes(site)):
            data = bytearray(site.holds[name].data)
            self.log.append(f"{site}: scatter {name}")
            with site.opened(name) as (disk, _, _):
                for first in range(0, len(data), MiB):
                    at = self.random.randrange(first, min(first + MiB, len(data)), 4 * KiB)
                    block = data[at : at + 4 * KiB] = self.random.randbytes(4 * KiB)
                    disk.write(at, block)
            self.put(site, name, replace(site.holds[name], data=bytes(data)))

    def template(self, site):
        """Continues the run with a clone of a volume that has all its objects."""
        if not self.free_name(site):
            self.delete(site)
        if (name := self.pick(self.volumes(site))) and (target := self.free_name(site)):
            self.scatter(site, name)
            self.snapshot(site, name)
            self.dog(site, "vdi", "clone", "-s", list(site.snapshots[name])[-1], name, target)
            self.put(site, target, site.holds[name])
            self.favourite = target

    def discard(self, site):
        self.write(site, zeros=True)

    def resize(self, site):
        if name := self.pick([name for name in self.volumes(site) if len(site.holds[name].data) < SIZE_MAX]):
            if self.favourite or self.chance(0.5):
                self.snapshot(site, name)  # so that a rollback can make it smaller
            content = site.holds[name]
            size = min(len(content.data) + self.random.choice((4 * KiB, MiB, 2 * MiB)), SIZE_MAX)
            self.dog(site, "vdi", "resize", name, f"{size}B")
            self.put(site, name, replace(content, data=content.data.ljust(size, b"\0")))
            if self.chance(0.7):
                self.write(site, name)

    def snapshot(self, site, name=None):
        if name := name or self.pick(self.volumes(site)):
            tag = f"s{next(self.numbers)}"
            self.dog(site, "vdi", "snapshot", "-s", tag, name)
            site.snapshots[name][tag] = site.holds[name]
            self.repository.snapshots.append((tag, site.holds[name]))

    def some_snapshot(self, site, names=NAMES):
        return self.pick([(name, tag) for name in names for tag in site.snapshots[name]]) or (None, None)

    def roll_back(self, site):
        name, tag = self.some_snapshot(site, self.volumes(site))
        if name:
            tag = list(site.snapshots[name])[-1] if self.favourite else tag
            now, wanted = site.holds[name], site.snapshots[name][tag]
            said = self.dog(site, "vdi", "rollback", "-f", "-s", tag, name).err
            assert ("passphrases" in said) == (bool(wanted.key) and wanted.key != now.key)
            self.put(site, name, replace(wanted, passphrases=now.passphrases) if wanted.key == now.key else wanted)

    def clone(self, site):
        name, tag = self.some_snapshot(site)
        if name and (target := self.free_name(site)):
            self.dog(site, "vdi", "clone", "-s", tag, name, target)
            self.put(site, target, site.snapshots[name][tag])

    def delete_snapshot(self, site):
        """Also those that backups and mirrors keep for themselves, but for the content of a copy."""
        listed = [state for state in site.states.listed()[0] if state.snapshot and state.name in NAMES]
        found = self.pick([state[:2] for state in listed if not isinstance(site.holds[state.name], Copy)])
        if found:
            self.dog(site, "vdi", "delete", "-f", "-s", found[1], found[0])
            site.snapshots[found[0]].pop(found[1], None)

    def delete(self, site):
        if name := self.pick([state.name for state in site.states.listed()[0] if not state.snapshot]):
            self.dog(site, "vdi", "delete", "-f", name)
            self.put(site, name, None)
            left = [state.tag for state in site.states.listed()[0] if state.name == name and is_temporary(state.tag)]
            assert self.paused or not left, f"{left} stay after {name} is deleted"

    def trash(self, site):
        """A volume goes through the trash, and returns under any free name."""
        if name := self.pick(self.volumes(site)):
            content = site.holds[name]
            self.dog(site, "vdi", "trash", "keep", "1h")
            self.dog(site, "vdi", "delete", "-f", name)
            self.dog(site, "vdi", "trash", "keep", "off")
            self.put(site, name, None)
            self.reconcile()
            target = self.free_name(site)
            self.dog(site, "vdi", "trash", "restore", name, "--as", target)
            self.put(site, target, content)

    def move(self, site):
        if name := self.pick(self.volumes(site)):
            self.dog(site, "vdi", "move", name, "--copies", self.random.randint(1, len(site.cluster.sheep)))

    def flatten(self, site):
        if name := self.pick(self.volumes(site)):
            self.dog(site, "vdi", "flatten", name)

    def rename(self, site):
        used = {state.name: state.snapshot for state in sorted(site.states.listed()[0], key=lambda one: -one.snapshot)}
        name = self.pick([name for name in used if not used[name]])
        if name and (target := self.pick([one for one in NAMES if one not in used and site.holds[one] is None])):
            self.dog(site, "vdi", "rename", name, target)
            self.exchange(site, name, target)

    def swap(self, site):
        if len(names := self.volumes(site)) > 1:
            one, other = self.random.sample(names, 2)
            for old, new in ((one, "spare"), (other, one), ("spare", other)):
                self.dog(site, "vdi", "rename", old, new)
            self.exchange(site, one, other)

    def exchange(self, site, one, other):
        first, second = site.holds[one], site.holds[other]
        self.put(site, one, second)
        self.put(site, other, first)
        site.snapshots[one], site.snapshots[other] = site.snapshots[other], site.snapshots[one]

    def secret(self, content):
        return ["--passphrase-file", self.directory / min(content.passphrases)] if content.key else []

    def change_key(self, site):
        if name := self.pick([name for name in self.volumes(site) if site.holds[name].key]):
            if self.favourite or self.chance(0.5):
                self.snapshot(site, name)
            content = site.holds[name]
            new = self.pick(set(PASSPHRASES) - content.passphrases)
            self.dog(
                site, "vdi", "key", "change", name, *self.secret(content), "--new-passphrase-file", self.directory / new
            )
            self.put(site, name, replace(content, passphrases=frozenset([new])))

    def diff(self, site):
        """The listed ranges turn one snapshot into another."""
        name, tag = self.some_snapshot(site)
        if name:
            base = self.random.choice(list(site.snapshots[name]))
            old, new = site.snapshots[name][base], site.snapshots[name][tag]
            built = bytearray(old.data.ljust(len(new.data), b"?")[: len(new.data)])
            for one in json.loads(self.dog(site, "vdi", "diff", "-F", base, "-s", tag, name, "--json").out)["ranges"]:
                span = slice(one["offset"], one["offset"] + one["length"])
                built[span] = bytes(one["length"]) if one["zero"] else new.data[span]
            assert built == new.data, f"the changes of {name} from {base} to {tag} are incomplete"
            self.counts["vdi diff", "ok"] += 1

    def fence(self, site):
        """A volume of another host refuses writes after any other operation, and passes that on to no copy."""
        if not self.paused and (name := self.pick(self.volumes(site))):
            self.dog(site, "vdi", "attach", name, "192.0.2.1")
            getattr(self, self.random.choice(("snapshot", "roll_back", "clone", "backup", "mirror")))(site)
            self.resume()
            with site.opened(name) as (disk, _, _), pytest.raises(NotAttached):
                disk.write(0, bytes(4 * KiB))
            self.dog(site, "vdi", "detach", "--all", name)
            self.dog(site, "vdi", "unrestrict", name)
            assert not any(self.dog(one, "vdi", "attachments", "-r").out for one in self.sites)
            self.counts["vdi attach", "ok"] += 1

    # ---- clocks and schedules

    def set_clock(self, site):
        self.ahead_s = self.random.choice([other for other in (0, 0, 366 * DAY, -2 * DAY) if other != self.ahead_s])
        self.log.append(f"the clock of dog is ahead by {self.ahead_s} s")
        self.backup(site)

    def tick(self, site):
        """An hour passes, perhaps after a jump. Each volume has a snapshot of what it holds, and two at most."""
        site, cls = self.sites[0], type(self)
        cls.now = cls.now or time.time() // HOUR * HOUR + HOUR / 2
        jump = self.random.choice((0, 0, 366 * DAY, -366 * DAY, -5 * HOUR))
        self.log.append(f"the clock of the schedules jumps by {jump} s, and an hour passes")
        for step in (jump, HOUR) if jump else (HOUR,):
            cls.now += step
            self.clock.set(cls.now)
        listed = sorted(site.states.listed()[0], key=lambda state: state.snap_id)
        for name in self.volumes(site):
            tags = [state.tag for state in listed if state.name == name and time_of(state.tag)]
            assert 1 <= len(tags) <= 2, f"the schedule has left {tags} of {name}"
            assert site.read(name, tags[-1]) == site.holds[name], f"the schedule has no snapshot of {name}"
            self.repository.snapshots += [(tag, site.read(name, tag)) for tag in tags]

    # ---- long operations that make a volume

    def making(self, target_site, target, wanted, possible=True):
        """The job that gives a free name that content, or ends what an earlier attempt has left there."""
        began = target_site.holds[target]

        def allows(site, name, old, new):
            free = old is INCOMPLETE or (old is None and name == target)
            return site is target_site and free and new in (None, INCOMPLETE, wanted)

        def ended(job, result):
            if result.code == 0:
                assert wanted in job.contents(target_site), f"{target} is reported as made, and is not {wanted}"
            assert result.code == 0 or not (job.calm and possible and began is None), result

        return Job(allows, ended)

    def unfinished_or_free(self, site):
        return self.pick([name for name in NAMES if site.holds[name] is INCOMPLETE]) or self.free_name(site)

    def copy(self, site):
        name, tag = self.some_snapshot(site)
        if name and (target := self.unfinished_or_free(site)):
            job = self.making(site, target, site.snapshots[name][tag])
            self.long(site, ["vdi", "clone", "-n", "-s", tag, name, target], job, 16)

    def import_image(self, site):
        if target := self.unfinished_or_free(site):
            image = self.directory / "image.raw"
            if not image.exists():
                image.write_bytes(self.random.randbytes(KiB) * KiB + bytes(MiB) + self.random.randbytes(4 * KiB))
            job = self.making(site, target, Content(image.read_bytes()))
            self.long(site, ["vdi", "import", "-z", "20", "--format", "raw", image, target], job, 20)

    def export(self, site):
        if name := self.pick(self.volumes(site)):
            image = self.directory / f"export{next(self.numbers)}.raw"

            def ended(job, result):
                assert result.code == 0 or not job.calm, result
                assert image.exists() or result.code
                assert not image.exists() or image.read_bytes() in [one.data for one in job.contents(site, name)]

            self.long(site, ["vdi", "export", *self.secret(site.holds[name]), name, image], Job(ended=ended), 24)

    def restore(self, site):
        backup = self.pick(self.repository.sound())
        if backup and (target := self.unfinished_or_free(site)):
            if site.holds[target] is INCOMPLETE and self.repository.restored in self.repository.sound():
                backup = self.repository.restored
            self.repository.restored = backup
            job = self.making(site, target, self.repository.backups[backup].content)
            self.long(
                site, ["backup", "restore", self.repository.path, backup[0], "--at", backup[1], "--as", target], job, 34
            )

    # ---- backups

    def backup_all(self, site):
        self.backup(site, everything=True)

    def backup(self, site, *, everything=False):
        if not (volumes := self.volumes(site)):
            return
        names = volumes if everything or self.chance(0.5) else [self.pick(volumes)]
        keep = self.random.choice(([], [], ["--last", "1"], ["--last", "2"], ["--daily", "2"]))
        more = [*keep, *(["--snapshots"] if self.chance(0.25) else [])]

        def ended(job, result):
            assert result.code == 0 or not job.calm, result
            if result.out:
                self.repository.reported(self, site, job, json.loads(result.out), names, more)

        job = Job(ended=ended, saves=site, forgets=(site,) if keep else ())
        self.long(site, ["backup", "run", self.repository.path, *names, *more, "--json"], job, 40 + 30 * len(names))

    def forget(self, site):
        if backup := self.pick(self.repository.sound()):
            its = self.repository.backups[backup].site
            words = [backup[0], "--all", "--cluster", its.identity] if self.chance(0.3) else ["--last", "1"]

            def ended(job, result):
                assert result.code == 0 or not job.calm, result

            job = Job(ended=ended, forgets=(its,) if "--all" in words else self.sites)
            self.long(site, ["backup", "forget", self.repository.path, *words], job, self.random.choice((20, 280)))

    def check(self, site):
        if self.repository.sound():

            def ended(job, result):
                if result.out:
                    found = json.loads(result.out)
                    assert not (found["damaged"] or found["unreadable"] or found["different"]), found
                assert result.out or not job.calm, result

            words = ["backup", "check", self.repository.path, "--read-all", "--remove-damaged", "--against-cluster"]
            steps = self.random.choice((8, 300))
            self.long(site, [*words, "--json"], Job(ended=ended), steps, critical="names backups")

    def mishap(self, site):
        if self.paused or not self.volumes(site) or not self.repository.sound():
            return
        self.random.choice((self.repository.damage_record, self.repository.damage_piece, self.repository.unmount))(
            self, site
        )

    # ---- mirrors

    def mirror(self, site, names=None, *more):
        other = self.sites[site is self.sites[0]]
        names = names or self.volumes(site)
        if not names:
            return
        if self.chance(0.3):
            names = [self.pick(names)]

        def allows(where, name, old, new):
            if where is not other or name not in names or not isinstance(new, Copy):
                return False
            if isinstance(old, Content):  # it keeps the state that it was promoted with, until the new one is there
                return bool(more) and not job.began_as_copy(name)
            before = old.content if isinstance(old, Copy) else None
            return old is not INCOMPLETE and new.content in (before, *self.repository.mirrored, *job.contents(site))

        def ended(job, result):
            for name in names:
                began = job.seen[other.label, name][0]
                could = began is None or (isinstance(began, Copy) and not began.promoting)
                if result.code == 0 or (job.calm and could):
                    shown = [one.content for one in job.seen[other.label, name] if isinstance(one, Copy)]
                    assert any(one in job.contents(site, name) for one in shown), f"{name} is not mirrored: {result}"
                    assert not job.calm or other.holds[name] == Copy(site.holds[name])
            self.repository.mirrored += job.contents(site) if result.code else []

        job = Job(allows, ended)
        job.began_as_copy = lambda name: isinstance(job.seen[other.label, name][0], Copy)
        self.long(site, ["vdi", "mirror", "run", *names, "--to", other.address, *more], job, 25 + 15 * len(names))

    def promote(self, site):
        for site in self.sites:
            names = [name for name in NAMES if isinstance(site.holds[name], Copy) and site.holds[name].content]
            if names:
                break
        else:
            return
        names = self.random.sample(names, self.random.randint(1, len(names)))

        def allows(where, name, old, new):
            return where is site and name in names and isinstance(old, Copy) and new == old.content

        def ended(job, result):
            assert result.code == 0 or not job.calm, result
            assert result.code or all(job.contents(site, name) for name in names)

        self.long(site, ["vdi", "mirror", "promote", *names], Job(allows, ended), 24)

    def fail_back(self, site):
        if names := [name for name in self.volumes(site) if all(name in self.volumes(one) for one in self.sites)]:
            self.mirror(self.random.choice(self.sites), names, "--replace")
        else:
            self.promote(site)

    # ---- the end

    def teardown(self):
        """Snapshots and backups are what they were. Once the volumes are deleted, nothing is left of them."""
        if self.failed:
            return
        self.random = random.Random(0)
        try:
            self.end()
        except BaseException as error:
            self.give_up(error)

    def end(self):
        self.resume()
        self.repository.verify()
        for site in self.sites:
            for name, tags in site.snapshots.items():
                for tag, content in tags.items():
                    assert site.read(name, tag) == content, f"snapshot {tag} of {name}"
            for state in site.states.listed()[0]:
                if not state.snapshot:
                    self.dog(site, "vdi", "delete", state.name)
            site.states.remove_orphans(site.states.listed()[0])
            for state in site.states.listed()[0]:
                assert state.tag in site.snapshots[state.name] or time_of(state.tag), f"{state} has no owner"
                site.states.remove(state.name, state.tag)
            assert site.states.incomplete() == {}
            wait_until(lambda site=site: not stored_objects(site), f"the objects of {site} to be freed")
        shutil.rmtree(self.directory)


def stored_objects(site):
    return [f"{oid:016x}" for oid, _ in site.cluster.census() if is_data(oid)]
