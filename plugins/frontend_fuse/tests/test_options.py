"""What may stand behind -o."""

import os

import pytest

from sheepdog.api import ConfigError, FrontEndContext
from sheepdog_frontend_fuse import sheepdog_frontend
from sheepdog_frontend_fuse.options import Options, parse


def test_nothing():
    """Without options the mounting user owns all files, and only that user can access volumes."""
    assert parse("") == Options(uid=os.getuid(), gid=os.getgid(), umask=0o077)


def test_all():
    """Our own are understood, those of the kernel handed on, and the words of /etc/fstab ignored."""
    text = (
        "defaults,_netdev,x-systemd.automount,ro, allow_other ,noatime,uid=root,gid=7,umask=022,timeout=90s,pagecache"
    )

    assert parse(text) == Options(
        read_only=True, uid=0, gid=7, umask=0o022, timeout_s=90, page_cache=True, handed_on=("allow_other", "noatime")
    )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("allow_others", "did you mean 'allow_other'"),
        ("uid=nobody-of-that-name", "cannot be"),
        ("umask=999", "cannot be"),
        ("timeout=0", "cannot be"),
        ("timeout", "needs a value"),
        ("ro=1", "takes no value"),
    ],
)
def test_mistakes(text, words):
    """Each is named, with the way out."""
    with pytest.raises(ConfigError, match=words):
        parse(text)


@pytest.mark.anyio
async def test_inside_a_sheep():
    """``sheep --frontend fuse`` says how a cluster is mounted."""
    with pytest.raises(ConfigError, match="dog mount"):
        await sheepdog_frontend("").serve(FrontEndContext(None, None), task_status=None)


@pytest.fixture
def anyio_backend():
    return "asyncio"
