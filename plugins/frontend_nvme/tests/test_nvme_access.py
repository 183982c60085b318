"""Who gets a controller: attachments, DH-HMAC-CHAP, and the limits before both."""

from __future__ import annotations

import logging
from struct import pack

import pytest
from tests.support.nvme_host import DISCOVERY_NQN, HOST_NQN, NvmeError

from sheepdog.api import ChapSecret, HostSecrets

OTHER = "nqn.2014-08.org.example:other"
SECRET, CONTROLLER_SECRET, WRONG = ChapSecret(b"h" * 32, 1), ChapSecret(b"c" * 64, 3), ChapSecret(b"w" * 32, 1)
SEND, RECEIVE = 5, 6


def refused(status: int):
    return pytest.raises(NvmeError, match=f"0x{status:03x}")


def test_denied_unless_attached(nodes):
    """A host without an attachment learns no more about a volume than about one that does not exist."""
    for subsystem, host in ((nodes.nqn, OTHER), (nodes.nqn, HOST_NQN.upper()), (nodes.nqn[:-1], HOST_NQN)):
        queue = nodes.queue()
        with refused(0x184):
            queue.connect(subsystem, host)
        with pytest.raises(ConnectionError):
            queue.next_completion()

    assert nodes.volumes.open_count == 0


def test_detach_disconnects(nodes):
    """A detached host loses all its paths, so it cannot even read, and cannot come back."""
    hosts = [nodes.host(0), nodes.host(1)]

    nodes.call(nodes.paths.detach, "disk", HOST_NQN)

    for host in hosts:
        with pytest.raises(ConnectionError):
            host.read(0, 512)
    with refused(0x184):
        nodes.host()


def test_queues_belong_to_their_controller(nodes):
    """No other host can add a queue to a controller, and each queue id is valid and used once."""
    nodes.paths.attach("disk", OTHER)
    host = nodes.host()

    for nqn, number, controller in ((OTHER, 2, 0), (HOST_NQN, 1, 0), (HOST_NQN, 5, 0), (HOST_NQN, 2, 1)):
        with refused(0x182):
            nodes.queue().connect(nodes.nqn, nqn, number, host.controller ^ controller)
    with refused(0x00C):
        nodes.queue().call(0x02, nsid=1, length=512)
    with refused(0x00C):
        host.admin.connect(nodes.nqn, HOST_NQN)
    host.write(0, bytes(512))


@pytest.mark.parametrize("secret", [ChapSecret(b"k" * 32), SECRET, ChapSecret(b"k" * 48, 2)], ids=range(3))
@pytest.mark.parametrize("mutual", [False, True])
def test_authentication(nodes, secret, mutual):
    """A host with its secret gets in, and can verify the controller."""
    nodes.paths.secrets[HOST_NQN] = HostSecrets(secret, CONTROLLER_SECRET)

    host = nodes.host(secret=secret, controller_secret=CONTROLLER_SECRET if mutual else None)

    host.write(0, b"x" * 512)
    host.admin.authenticate(nodes.nqn, HOST_NQN, secret)  # a host may repeat it at any time
    assert host.read(0, 512) == b"x" * 512


def test_wrong_secrets(nodes, caplog):
    """Without the right secret a host gets nothing, and the log has no secret."""
    caplog.set_level(logging.DEBUG)
    nodes.paths.secrets[HOST_NQN] = HostSecrets(SECRET)

    with refused(0x191):
        nodes.host()
    with pytest.raises(PermissionError):
        nodes.host(secret=WRONG)
    with pytest.raises(PermissionError):
        nodes.host(secret=SECRET, controller_secret=CONTROLLER_SECRET)  # the cluster has none

    assert nodes.volumes.calls == [] and nodes.volumes.open_count == 0
    nodes.until(lambda: "did not authenticate" in caplog.text)
    assert "DHHC" not in caplog.text and "hhhh" not in caplog.text + repr(nodes.paths.secrets)


def test_each_queue_authenticates(nodes):
    """A queue that only claims the NQN and the controller's id can neither read nor disturb that controller."""
    nodes.paths.secrets[HOST_NQN] = HostSecrets(SECRET)
    host, stranger = nodes.host(secret=SECRET), nodes.queue()
    stranger.connect(nodes.nqn, HOST_NQN, 2, host.controller)

    with refused(0x191):
        stranger.call(0x02, nsid=1, length=512)
    with pytest.raises(PermissionError):
        stranger.authenticate(nodes.nqn, HOST_NQN, WRONG)
    with pytest.raises(ConnectionError):
        stranger.next_completion()

    host.write(0, bytes(512))


@pytest.mark.parametrize(
    ("message", "explanation"),
    [
        (pack("<6xBBBxBB30s30s", 0, 1, 9, 1, 1, b"\1", b"\0"), 2),
        (pack("<6xBBBxBB30s30s", 1, 1, 1, 1, 1, b"\1", b"\0"), 3),
        (pack("<6xBBBxBB30s30s", 0, 1, 1, 1, 1, b"\7", b"\0"), 4),
        (pack("<6xBBBxBB30s30s", 0, 1, 1, 1, 1, b"\1", b"\1"), 5),
        (b"\0\0\0\0", 6),
        (b"\1\2" + bytes(80), 7),  # a reply without a challenge
        (b"\1\4" + bytes(14), 7),  # a success without a reply
    ],
    ids=range(7),
)
def test_unusable_messages(nodes, message, explanation):
    """An offer that the controller cannot use, and a message out of turn, get a failure that explains it."""
    nodes.paths.secrets[HOST_NQN] = HostSecrets(SECRET)
    queue = nodes.queue()
    queue.connect(nodes.nqn, HOST_NQN)

    queue.call(0x7F, 0xE9010100, len(message), nsid=SEND, data=message)

    assert queue.call(0x7F, 0xE9010100, 8, nsid=RECEIVE, length=8).data == pack("<BB4xBB", 0, 0xF1, 1, explanation)


def test_require_secret(nodes):
    """With ``require-secret`` an attachment is not enough. Discovery needs no proof of the secret."""
    node = nodes.start(",require-secret")
    with refused(0x184):
        nodes.host(node)

    nodes.paths.secrets[HOST_NQN] = HostSecrets(SECRET)

    assert nodes.host(node, secret=SECRET).size_bytes() == 16 << 20
    assert len(nodes.host(node, DISCOVERY_NQN).discover()) == 3


def test_connection_limits(nodes):
    """Idle strangers displace each other and not a host. Admitted connections have a limit of their own."""
    node = nodes.start(",max-connections=2")
    idle = [nodes.queue(node) for _ in range(257)]
    with pytest.raises(ConnectionError):
        idle[0].next_completion()

    nodes.host(node).write(0, bytes(512))

    with pytest.raises(ConnectionError):
        nodes.queue(node)
