"""The child process that sends a message, and the checks of what an operator types."""

import socket
import subprocess
import sys

import anyio
import pytest

from sheepdog.api import InvalidParameters
from sheepdog_cli.dog.oplog import log_invocation
from sheepdog_module_notify import child, delivery, wire
from sheepdog_module_notify.messages import Message

SECRET = "hunter2"


@pytest.mark.parametrize(
    ("log", "reason"),
    [
        (f"Max retries exceeded with url: /{SECRET} ([Errno 111] Connection refused)", "refuses the connection"),
        ("SSLError([SSL: CERTIFICATE_VERIFY_FAILED] self-signed)", "does not trust"),
        ("[SSL: WRONG_VERSION_NUMBER]", "does not speak TLS"),
        ("[Errno -2] Name or service not known", "cannot be resolved"),
        ("Read timed out. (read timeout=4.0)", "does not answer in time"),
        (f"Socket Exception: (535, b'no such user {SECRET}')", "refuses the login"),
        (f"Socket Exception: {{'a@b': (554, b'{SECRET} may not relay')}}", "the code 554"),
        ("Failed to send JSON POST notification: Page not found., error=404.", "HTTP status 404"),
        (SECRET, child.UNKNOWN),
    ],
)
def test_reasons(log, reason):
    """The operator learns the cause, in words that cannot contain a secret."""
    assert reason in child.reason_of(log) and SECRET not in child.reason_of(log)


@pytest.mark.parametrize(
    "text", ["", SECRET, f"json://a/{SECRET}\njson://b", f"json://a/{SECRET}\udcff", f"json://a/{SECRET * 600}"]
)
def test_invalid_addresses(text):
    """The error does not repeat the text, also if it was given in place of a name."""
    with pytest.raises(InvalidParameters) as refusal:
        wire.checked_url(text)
    with pytest.raises(InvalidParameters) as other:
        wire.checked_name(f"json://{text}")

    assert SECRET not in f"{refusal.value} {other.value}"


def test_ordinary_variants():
    """A file from an editor may have a byte-order mark and any line end, and names have no case."""
    assert wire.checked_url("\ufeff json://a/b\r\n") == "json://a/b"
    assert wire.checked_name("Chat") == "chat"


def test_the_operation_log_has_no_address(tmp_path, monkeypatch):
    """dog records the command without it."""
    monkeypatch.setenv("SHEEPDOG_DOG_LOG_PATH", str(tmp_path / "log"))
    log_invocation(["dog", "notify", "add", f"json:/host/{SECRET}"])

    assert (tmp_path / "log").read_text().endswith(" dog notify add [removed]\n")


def test_the_deadline_ends_a_child(monkeypatch):
    """A server that accepts the connection and never answers costs only the deadline."""
    monkeypatch.setattr(delivery, "DEADLINE_S", 1)
    monkeypatch.setenv("no_proxy", "*")
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"json://127.0.0.1:{server.getsockname()[1]}/?rto=3600"

        assert "has not answered within 1 s" in anyio.run(delivery.deliver, url, Message("a", "b")).failure


def test_a_child_that_fails(monkeypatch):
    """Its traceback may quote the address, so only its exit code is reported."""
    monkeypatch.setattr(delivery, "PROGRAM", (sys.executable, "-c", "raise ValueError(input())"))

    service, failure = anyio.run(delivery.deliver, f"json://127.0.0.1/{SECRET}", None)

    assert service is None and "exit code 1" in failure and SECRET not in failure


def test_nodes_and_dog_do_not_import_apprise():
    """It would cost each of them time and memory."""
    program = "import sys, sheepdog_module_notify.commands; sys.exit('apprise' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
