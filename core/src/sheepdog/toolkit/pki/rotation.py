"""What the rotation of a cluster's authority does to the certificate files of one sheep.

There are three steps. Every member takes a step before any member takes the next one, so at all times each sheep trusts
the certificates of the others. Repeating a step changes nothing.

* ``accept``: the files trust the new authority beside the old ones.
* ``use``: the new authority reissues the certificates.
* ``retire``: the files no longer trust the old authorities.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence

from sheepdog.errors import ConfigError
from sheepdog.toolkit.pki.authority import Authority, names_in, without
from sheepdog.toolkit.textfiles import read_text, write_text


def rotate(step: str, new: Authority, old: Sequence[str], files: Iterable[tuple[str, str, str]], kept_at: str) -> None:
    """Takes one step. Files that have nothing to do with the old authorities stay as they are.

    :param old: the names of the authorities that are replaced.
    :param files: the paths of certificate, key and authorities of each listener.
    :param kept_at: where the sheep keeps the authority itself; empty if it does not.
    :raises ConfigError: a file cannot be read or written, or cannot be renewed in one step.
    """
    new.replaced = tuple(old) if step == "retire" else ()
    if kept_at and step != "accept":
        new.write(kept_at)
    for certificate, key, trusted in files:
        outdated = any(issuer in old for _, issuer in names_in(_read(certificate))[:1])
        if outdated and key != certificate:
            raise ConfigError(f"the key of {certificate} is in a separate file; put both into one file first")
        if step == "accept":
            text = _read(trusted)
            names = {subject for subject, _ in names_in(text)}
            if new.name not in names and not names.isdisjoint(old):
                _rewrite(trusted, f"{text.rstrip()}\n{new.certificate}")
        elif outdated:
            new.renew(certificate)
        if step == "retire":
            for path in dict.fromkeys((certificate, trusted)):
                text = _read(path)
                if (kept := without(text, old)) != text:
                    _rewrite(path, kept)


def _read(path: str) -> str:
    try:
        return read_text(path)
    except ConfigError as error:
        raise ConfigError(f"cannot read {path}: {error}") from None


def _rewrite(path: str, text: str) -> None:
    write_text(path, text, mode=stat.S_IMODE(os.stat(path).st_mode))
