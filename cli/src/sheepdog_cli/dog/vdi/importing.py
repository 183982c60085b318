"""``dog vdi import``: creates a volume with the content of an image.

The volume has its final name from the start. A note in the cluster marks it as incomplete (``unfinished``), and no
guest can open it until the note is removed. An import that fails or is interrupted deletes its volume. A killed import
cannot do that. The next import of the same image then resumes with the missing objects, and that of another image
reports the incomplete volume.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Annotated, NoReturn

from typer import Argument, Option, Typer

from sheepdog.client import volume
from sheepdog.client.encryption_record import write_record
from sheepdog.client.management import Changed, Client
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.encryption.mark import stored_bytes
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.inode import PLAIN
from sheepdog.model.limits import flat_bytes_max
from sheepdog.wire import commands
from sheepdog.wire.remote_volumes import DATA_BYTES_MAX
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.images.contents import Chunk, Content
from sheepdog_cli.dog.images.opening import How, open_image, shown
from sheepdog_cli.dog.images.qemu import QemuFailed
from sheepdog_cli.dog.images.saving import FORMATS
from sheepdog_cli.dog.images.streams import CannotRead
from sheepdog_cli.dog.images.zeros import runs
from sheepdog_cli.dog.passphrases import PassphraseFile
from sheepdog_cli.dog.room import room_guard
from sheepdog_cli.dog.session import EXIT_EXISTS, EXIT_FAILURE, Quit, Session, complain, fail, misuse, name_bytes
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.transfer import Meter, side_by_side
from sheepdog_cli.dog.vdi.create import NewVolume, make
from sheepdog_cli.dog.vdi.label import set_labels
from sheepdog_cli.dog.vdi.options import Copies, DiskClass, Encrypted, NewLabels, RedundancyPlugin, Shift
from sheepdog_cli.dog.vdi.remote_disks import OpenDisk, open_remote, volumes_of
from sheepdog_cli.dog.vdi.selection import wanted
from sheepdog_cli.dog.vdi.unfinished import Note, drop_note, known_of, put_note

SECTOR_BYTES = 512
AHEAD_MAX = 16  # chunks read ahead from a stream of unknown length, so that the volume grows in larger steps

app = Typer()


@app.command("import", context_settings=classic("caphzT"))
def import_image(
    session: Session,
    word: Annotated[str, Argument(metavar="<image>")],
    name: Annotated[str, Argument(metavar="<vdiname>")] = "",
    copies: Copies = None,
    shift: Shift = None,
    force: Annotated[bool, Option("-f", "--force", help="discard an interrupted import and start again")] = False,
    kind: Annotated[
        str | None,
        Option("--format", help="image format: raw, qcow2, vmdk, vhdx, ... (default: detected from the content)"),
    ] = None,
    linked: Annotated[
        bool, Option("--linked", help="also read files that the image refers to, such as its backing file")
    ] = False,
    plugin: RedundancyPlugin = None,
    encrypted: Encrypted = False,
    passphrase_file: PassphraseFile = None,
    label: NewLabels = None,
    disk_class: DiskClass = None,
) -> None:
    """Create a volume from an image: a file, a URL, or - for stdin."""
    session.load_nodes()
    if not name:
        misuse("Specify a name for the new VDI")
    new = NewVolume(name, copies, shift, plugin, encrypted, passphrase_file, label, disk_class=disk_class or "")
    try:
        volumes = volumes_of(session, "dog vdi import")
        with (
            cleaning_up_on_signals(),
            closing(volumes),
            volumes.job(f"import of {shown(word)} to {name}", volumes=[name]) as job,
        ):
            _Import(session, volumes, word, new, Meter(job), kind=kind, force=force).run(linked=linked)
    except (CannotRead, QemuFailed) as error:
        complain(f"Failed to import {shown(word)}: {error}")
        if not os.path.exists(word) and os.path.isfile(name):
            complain(f"Perhaps you mean: dog vdi import{session.target} {shlex.quote(name)} NAME")
        raise Quit(EXIT_FAILURE) from None
    except SheepdogError as error:
        fail(f"Failed to import {shown(word)}: {error}", error.exit_code)


class _Import:
    """One import, into a new volume."""

    def __init__(
        self,
        session: Session,
        volumes: ClusterVolumes,
        word: str,
        new: NewVolume,
        meter: Meter,
        *,
        kind: str | None,
        force: bool,
    ) -> None:
        self._session = session
        self._new = new
        self._kind = kind
        self._force = force
        self._volumes = volumes
        self._word = word
        self._meter = meter
        self._shown = new.name
        self._name = name_bytes(self._shown)
        self._note = Note(shown(word), "", time.time())
        self._version = 0  # of the note that it replaces
        self._begun = 0  # the vid of the volume whose import is resumed
        self._ours = 0  # the vid of the volume to delete if the import fails

    def run(self, *, linked: bool) -> None:
        kind = (self._kind or "").lower()
        how = How(FORMATS.get(kind, kind), linked)
        with open_image(self._word, how, self._meter, self._identified) as content:
            try:
                with closing(self._open(content)) as opened:
                    self._copy(content, opened)
                drop_note(self._volumes.call, self._note)
            except BaseException:
                if self._ours:
                    self._remove()
                raise

    # ---- an existing volume

    def _identified(self, identity: str) -> None:
        """Finds out whether there is an import to resume. Ends the command if another volume has the name."""
        call, new = self._volumes.call, self._new
        if identity:
            # An import of the same image with other options cannot be resumed either.
            how = [new.encrypted or None, new.shift, new.copies, new.plugin, self._kind]
            identity = hashlib.sha256(os.fsencode(f"{identity} {how}")).hexdigest()
        self._note = self._note._replace(identity=identity)
        known = known_of(call, self._name)
        self._version = known.version
        try:
            if not known.why:
                volume.find_vdi(call, self._name)
                fail(f"VDI {self._shown} exists already", EXIT_EXISTS)
            found = Client(call).send_command(commands.Users(name=self._name))
            vid, users = found["vid"], found["users"]
        except RequestError as error:
            if error.result != Result.NO_VDI:
                raise
            return
        before = known.note
        if before is None or users:
            by = f" by {', '.join(users)}" if users else ""
            fail(f"VDI {self._shown} {known.why}{by}", EXIT_EXISTS)
        if self._force:
            Client(call).send_command(commands.Delete(name=self._name, vid=vid))
            self._version = 0
        elif identity and identity == before.identity:
            complain(f"Resuming the import of {before.since}")
            self._begun = vid
            self._note = self._note._replace(began=before.began)
        else:
            self._refuse_begun(before)

    def _refuse_begun(self, before: Note) -> NoReturn:
        complain(
            f"VDI {self._shown} is incomplete: its import from {before.image}, started {before.since}, was interrupted."
        )
        if before.identity:
            complain("To resume, import the same image again with the same options.")
        fail("Use -f to delete the incomplete VDI and start this import.", EXIT_EXISTS)

    # ---- the volume

    def _open(self, content: Content) -> OpenDisk:
        try:
            put_note(self._volumes.call, self._name, self._note, self._version)
        except Changed:
            fail(f"Another process is importing VDI {self._shown}", EXIT_EXISTS)
        if self._begun:
            return self._open_begun()
        try:
            made = make(self._session, self._new, _whole(content.size or 0) or SECTOR_BYTES, fitting=True)
        except BaseException:
            drop_note(self._volumes.call, self._note)
            raise
        self._ours = made.vid
        self._record_plain(made.vid)
        return open_remote(
            self._session,
            self._volumes,
            self._shown,
            vid=made.vid,
            secret=made.secret or None,
            source=self._new.passphrase_file,
        )

    def _open_begun(self) -> OpenDisk:
        """Opens the volume to resume its import. A failure here, such as a wrong passphrase, does not delete it."""
        self._record_plain(self._begun)
        opened = open_remote(
            self._session, self._volumes, self._shown, vid=self._begun, source=self._new.passphrase_file
        )
        if self._new.encrypted and not opened.begin:
            opened.disk.close()
            fail(f"VDI {self._shown} has no keys yet: use -f to start again", EXIT_EXISTS)
        labels = wanted(self._new.label)
        if labels:
            set_labels(self._session, self._shown, labels)
        self._ours = self._begun
        return opened

    def _record_plain(self, vid: int) -> None:
        """Records the volume as unencrypted, even if the image begins like an encrypted volume."""
        if not self._new.encrypted:
            write_record(self._volumes.call, vid, PLAIN)

    def _remove(self) -> None:
        """Deletes the incomplete volume."""
        try:
            Client(self._volumes.call).send_command(commands.Delete(name=self._name, force=True, vid=self._ours))
            complain(f"VDI {self._shown} was incomplete and has been deleted")
        except SheepdogError, KeyboardInterrupt:
            complain(f"VDI {self._shown} is incomplete and could not be deleted")

    # ---- the content

    def _copy(self, content: Content, opened: OpenDisk) -> None:
        disk, meter = opened.disk, self._meter
        chunks = content.chunks(min(disk.object_bytes, DATA_BYTES_MAX), self._known(opened))

        def write(chunk: Chunk) -> None:
            data = content.read(chunk.offset, chunk.length) if chunk.data is None else chunk.data
            data.extend(bytes(-len(data) % SECTOR_BYTES))
            used = list(runs(data))
            if used:
                begin, end = used[0][0], used[-1][1]
                room.take(end - begin)
                disk.write(chunk.offset + begin, memoryview(data)[begin:end])
            meter.advance(chunk.done)

        room = room_guard(self._volumes.call, disk_class=self._new.disk_class)
        with meter.running(content.total):
            try:
                side_by_side(chunks if content.size is not None else self._growing(chunks, opened), write, meter)
                disk.flush()
                meter.complete()
            except OSError as error:
                raise CannotRead(error.strerror or str(error)) from error
            finally:
                room.stop()

    def _known(self, opened: OpenDisk) -> Callable[[int], bool]:
        """A predicate for the offsets that a resumed import can skip.

        An object in the block map was written completely, provided that it fits into one request.
        """
        size = opened.disk.object_bytes
        if not self._begun or size > DATA_BYTES_MAX:
            return lambda offset: False
        first = opened.begin // size
        there = {index - first for index, _ in opened.inode.map.items()}
        return lambda offset: offset // size in there

    def _growing(self, chunks: Iterator[Chunk], opened: OpenDisk) -> Iterator[Chunk]:
        """Yields the chunks, and grows the volume before each as needed. Its final size is that of all chunks."""
        disk, inode = opened.disk, opened.inode
        waiting: deque[Chunk] = deque()

        def first() -> Chunk:
            chunk, last = waiting.popleft(), waiting[-1] if waiting else None
            if chunk.offset + chunk.length > disk.size_bytes:
                end = last or chunk
                size = _whole(end.offset + end.length)
                size = stored_bytes(size, opened.begin) if opened.begin else size
                if size > flat_bytes_max(inode.header.block_size_shift):
                    raise CannotRead(
                        "it exceeds the maximum size of the new VDI; a larger object size (-z) raises the limit"
                    )
                inode.write_header(replace(inode.header, vdi_size=size))
                disk.refresh()
            return chunk

        for chunk in chunks:
            waiting.append(chunk)
            if len(waiting) > AHEAD_MAX:
                yield first()
        while waiting:
            yield first()


def _whole(size: int) -> int:
    """The size, rounded up to whole sectors."""
    return -(-size // SECTOR_BYTES) * SECTOR_BYTES
