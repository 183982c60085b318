"""NQNs, the identifiers of volumes, and secrets."""

import pytest

from sheepdog.errors import InvalidParameters
from sheepdog.model.attachments import Attachments, canonical_host, client_host, is_loopback
from sheepdog.model.nvme import ChapSecret, HostSecrets, subsystem_nqn, volume_uuid

NQN = "nqn.2014-08.org.nvmexpress:uuid:0A0B0C0D-0000-4000-8000-000000000001"
HOST, CONTROLLER = ChapSecret(bytes(32), 1).pack(), ChapSecret(bytes(range(64))).pack()


def test_nqn_is_a_host():
    """An NQN names a host as it is, without the line end of /etc/nvme/hostnqn."""
    assert canonical_host(f"{NQN}\r\n") == client_host(NQN, "") == NQN and not is_loopback(NQN)


@pytest.mark.parametrize("text", ["nqn.2014", "NQN.2014-08.a", "nqn.2014-08.a b", "nqn.2014-08.a,b", "nqn.2014-08.\0"])
def test_invalid_nqn(text):
    """Text that a setting or a listing could not hold as one word is refused."""
    with pytest.raises(InvalidParameters, match="is not an NQN"):
        canonical_host(text)


def test_long_nqns_fill_the_setting():
    """The limit of the setting is reported as one of the volume's hosts."""
    attached = Attachments()
    with pytest.raises(InvalidParameters, match="detach one"):
        for number in range(20):
            attached = attached.with_host(f"nqn.2014-08.{number:0211}", shared=True)


def test_identifiers_never_change():
    """Hosts store these names, so every release must derive the same ones. They differ between clusters."""
    assert (
        subsystem_nqn(volume_uuid(1, "7c2b25"))
        == "nqn.2014-08.org.nvmexpress:uuid:729288f4-a97d-53ec-a950-94f9554e072c"
    )
    assert len({volume_uuid(1, "7c2b25"), volume_uuid(2, "7c2b25"), volume_uuid(1, "7c2b26")}) == 3


def test_secrets_round_trip():
    """One or two secrets are read from any layout of lines, and their representation hides them."""
    secrets = HostSecrets.parse(f" {HOST}\r\n{CONTROLLER}\r\n")

    assert (secrets.pack(), HostSecrets.parse(HOST).controller) == (f"{HOST} {CONTROLLER}", None)
    assert "x00" not in repr(secrets)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hunter2",
        HOST[:-1],
        HOST.replace("AAAA", "AAAB", 1),
        HOST.replace(":01:", ":04:"),
        "DHHC-1:00:A:",
        f"{HOST} {HOST}",
        f"{HOST} {CONTROLLER} {CONTROLLER}",
        ChapSecret(b"short").pack(),
    ],
    ids=range(9),
)
def test_invalid_secrets(text):
    """A damaged secret is refused, and the message does not repeat it."""
    with pytest.raises(InvalidParameters) as caught:
        HostSecrets.parse(text)

    assert "AAAA" not in str(caught.value) and "hunter2" not in str(caught.value)
