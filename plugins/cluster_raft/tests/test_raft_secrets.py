"""The rotation of the secret, and where a server listens."""

import pytest
from cryptography.fernet import InvalidToken

from sheepdog.api import ConfigError, read_secret
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.transport import bind_address


def started(path):
    return Keyring(read_secret(str(path), "secret"), str(path))


def test_members_understand_each_other_throughout(tmp_path):
    """Two members agree after every single step and after a restart, also when a first rotation was interrupted."""
    paths = [tmp_path / "a", tmp_path / "b"]
    for path in paths:
        path.write_text("old\n")
    members = [started(path) for path in paths]
    interrupted = [(0, "accept", "first"), (1, "accept", "first"), (0, "use", "first")]
    complete = [(number, step, "second") for step in ("accept", "use", "retire") for number in (1, 0)]
    with pytest.raises(ConfigError, match="not in use yet"):
        members[0].rotate("retire", "first")

    for number, step, secret in interrupted + complete:
        members[number].rotate(step, secret)
        for one, other in ((members[0], started(paths[1])), (started(paths[0]), members[1]), members):
            assert one.decrypt(other.encrypt_at_time(b"x", 1)) == other.decrypt(one.encrypt_at_time(b"x", 1)) == b"x"

    for secret in ("old", "first"):
        with pytest.raises(InvalidToken):
            members[0].decrypt(Keyring(secret).encrypt_at_time(b"x", 1))
    assert sorted(tmp_path.iterdir()) == paths and paths[0].stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("address", "bound"), [("127.0.0.2:7", "127.0.0.2:7"), ("localhost:7", "0.0.0.0:7"), ("203.0.113.1:7", "0.0.0.0:7")]
)
def test_bind_address(address, bound):
    """A server listens at its own IP address alone. Behind a name or NAT it cannot know which address that is."""
    assert bind_address(address) == bound
