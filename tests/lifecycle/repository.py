"""The model of the repository: what every backup in it must restore to."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass

from sheepdog_backup import Restoration, open_place, open_vault
from sheepdog_backup.listing import files_of
from sheepdog_backup.manifests import read_many

PROBE = "probe"


@dataclass
class Known:
    """A backup. ``digest`` is that of its stored bytes, from when a real restore gave ``content``."""

    site: object
    file: str
    content: object
    digest: bytes


class _Digest:
    """A target for the engine that only hashes what it gets."""

    def make(self, name, size_bytes, object_bytes, *_):
        self.size, self.present, self.objects = size_bytes, bytes(-(-size_bytes // object_bytes)), {}
        return self

    def write(self, index, parts):
        self.objects[index] = [(offset, hashlib.sha256(data).digest()) for offset, data in parts]

    def complete(self):
        self.value = repr((self.size, sorted(self.objects.items()))).encode()


class Repository:
    """``backups`` are by name and id."""

    def __init__(self, path):
        self.path = path
        self.backups = {}
        self.snapshots = []  # (tag, content) of all that there have been
        self.mirrored = []  # contents that an interrupted mirror run may have frozen
        self.restored = None

    def sound(self):
        return sorted(self.backups)

    def _records(self):
        if not (self.path / "config").exists():
            return None, {}
        vault = open_vault(open_place(str(self.path)), None)
        return vault, {(one.name, one.run): (file, one) for file, one in read_many(vault, files_of(vault))}

    def _digest(self, vault, backup):
        target = _Digest()
        Restoration(vault, target).run(backup, PROBE)
        return target.value

    def verify(self):
        """Every backup still restores to what it did."""
        vault, records = self._records()
        for key in self.backups.keys() & records.keys():
            assert self._digest(vault, records[key][1]) == self.backups[key].digest, f"backup {key} has changed"

    def learn(self, machine, jobs):
        """Each new record restores to something that its volume held during the run, even if the run was killed. Only
        backups that a job was told to forget are gone, and the others are whole."""
        if not any(job.command.words[0] == "backup" for job in jobs):
            return
        vault, records = self._records()
        for key in self.backups.keys() - records.keys():
            known = self.backups.pop(key)
            # A run that was taken for dead takes its own record back.
            may = [site for job in jobs for site in [*job.forgets, job.saves]]
            assert known.site in may, f"backup {key} of {known.site} is gone"
        for key in sorted(records.keys() - self.backups.keys()):
            file, backup = records[key]
            (site,) = (site for site in machine.sites if site.identity == backup.cluster)
            content = self._probe(
                machine, site, backup.name, "--at", backup.run, tags=[one.tag for one in backup.snapshots]
            )
            wanted = [one for job in jobs if job.saves is site for one in job.contents(site, key[0])]
            assert content in wanted, f"backup {key} restores as {content}, and the volume was one of {wanted}"
            self.backups[key] = Known(site, file, content, self._digest(vault, backup))
        self.verify()

    def _probe(self, machine, site, *which, tags=()):
        """What dog restores."""
        machine.dog(site, "backup", "restore", self.path, *which, "--as", PROBE, *(["--snapshots"] if tags else []))
        content = site.read(PROBE)
        for tag in tags:
            assert (tag, site.read(PROBE, tag)) in self.snapshots, f"the restored snapshot {tag} differs"
            site.states.remove(PROBE, tag)
        site.states.remove(PROBE, "")
        return content

    def reported(self, machine, site, job, document, names, options):
        """What an undisturbed run reports is there, is what a restore chooses, and has the volume's snapshots."""
        if not job.calm:
            return
        assert document["saved"] == sorted(names)
        _, records = self._records()
        for name in names:
            assert self.backups[name, document["id"]].content == site.holds[name]
            tags = {one.tag for one in records[name, document["id"]][1].snapshots}
            assert tags >= set(site.snapshots[name]) if "--snapshots" in options else not tags
        name = machine.pick(names)
        assert self._probe(machine, site, name) == site.holds[name], f"a restore of {name} gives an older backup"

    # ---- mishaps, while no job is paused

    def _save(self, machine, site):
        """All volumes of the site are saved."""
        result = machine.dog(site, "backup", "run", self.path, *machine.volumes(site), "--json")
        run = json.loads(result.out)["id"]
        for name in machine.volumes(site):
            assert self._probe(machine, site, name, "--at", run) == site.holds[name]
        return run

    def _repair(self, machine, site):
        result = machine.dog(
            site, "backup", "check", self.path, "--read-all", "--remove-damaged", "--json", check=False
        )
        assert result.code == 1
        return json.loads(result.out)

    def _adopt(self, site, machine, run):
        vault, records = self._records()
        for name in machine.volumes(site):
            file, backup = records[name, run]
            self.backups[name, run] = Known(site, file, site.holds[name], self._digest(vault, backup))

    def damage_record(self, machine, site):
        """An empty record costs that backup alone."""
        key = machine.pick(self.sound())
        file = self.backups.pop(key).file
        machine.log.append(f"{file} is emptied")
        (self.path / file).write_bytes(b"")
        run = self._save(machine, site)
        assert self._repair(machine, site)["unreadable"] == [file]
        self._adopt(site, machine, run)

    def damage_piece(self, machine, site):
        """The check names exactly the backups that have lost something, and the run after the repair is whole."""
        piece = machine.pick(list(self.path.glob("pieces/*/*")))
        if piece is None:
            return
        machine.log.append(f"{piece.name} is cut short")
        piece.write_bytes(piece.read_bytes()[:-1])
        for cost in self._repair(machine, site)["costs"]:
            if known := self.backups.pop((cost["name"].partition(",")[0], cost["id"]), None):
                (self.path / known.file).unlink()
        self.verify()
        self._adopt(site, machine, self._save(machine, site))

    def unmount(self, machine, site):
        """An empty mount point does not become a repository."""
        if site in [known.site for known in self.backups.values()]:
            away = self.path.rename(self.path.with_name("away"))
            self.path.mkdir()
            assert "mount it" in machine.dog(site, "backup", "run", self.path, check=False).err
            self.path.rmdir()
            away.rename(self.path)
