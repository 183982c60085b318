"""Text files of operators, as editors and shells of all systems save them."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from sheepdog.api import ConfigError, read_secret
from sheepdog.toolkit.textfiles import read_text

TEXT = "gehört = 'uns'\nzwei\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode(),
        codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
    ],
    ids=["utf-8", "mark", "crlf", "windows", "big-endian", "bare-little", "bare-big"],
)
def test_encodings(tmp_path: Path, data: bytes) -> None:
    """However it was saved, the text is the same."""
    path = tmp_path / "file"
    path.write_bytes(data)

    assert read_text(str(path)) == TEXT


@pytest.mark.parametrize("end", ["", "\n", "\r\n", " \r\n\r\n", "\nanother line"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_secret(tmp_path: Path, end: str, encoding: str) -> None:
    """A secret is what the first line says, whatever ends it: all sheep get the same from it."""
    path = tmp_path / "secret"
    path.write_bytes(f"pässword 1{end}".encode(encoding))

    assert read_secret(str(path), "password file") == "pässword 1"


def test_empty(tmp_path: Path) -> None:
    """An empty file is an empty text."""
    (tmp_path / "file").touch()

    assert read_text(str(tmp_path / "file")) == ""


def test_unreadable(tmp_path: Path) -> None:
    """What cannot be read is named with the reason; for another encoding with the line, and never its content."""
    (tmp_path / "old").write_bytes("eins\nhör auf".encode("latin-1"))

    with pytest.raises(ConfigError, match=f"^cannot read key file {tmp_path}/none: No such file or directory$"):
        read_secret(f"{tmp_path}/none", "key file")
    with pytest.raises(ConfigError, match=f"^cannot read key file {tmp_path}: Is a directory$"):
        read_secret(str(tmp_path), "key file")
    with pytest.raises(ConfigError, match=r"^line 2 is not valid UTF-8; save the file as UTF-8$"):
        read_text(f"{tmp_path}/old")
