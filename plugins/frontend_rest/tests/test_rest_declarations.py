"""The options of the server, and the completeness of its routes."""

import inspect
import re

import pytest

from sheepdog.api import ConfigError
from sheepdog.client.management import Management
from sheepdog_frontend_rest import routes
from sheepdog_frontend_rest.options import parse


@pytest.mark.parametrize(
    ("text", "address"),
    [("7080", "127.0.0.1:7080"), ("[::1]:80", "[::1]:80"), (" 0.0.0.0:80 , TLS=Off ", "0.0.0.0:80")],
)
def test_addresses(text, address):
    """A bare port is on loopback."""
    assert parse(text).address == address


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0.0.0.0:80", "tokens would cross the network"),
        ("80,tls-ca=x", "needs tls-cert"),
        ("80,tls-cert=/no/such/file", "cannot be used"),
        ("80,token=x", "unknown rest option"),
        ("::1:80", "an IPv6 address is written"),
        ("70000", "not an address"),
    ],
)
def test_mistakes(text, words):
    """The error names the cause."""
    with pytest.raises(ConfigError, match=words):
        parse(text)


def test_every_operation_has_a_route():
    """A new operation of the management API needs a route, or a reason here."""
    without = {
        "list_volumes", "list_snapshots", "changed_blocks",  # the routes return pages
        "take_snapshot", "list_attachments",  # special cases of other routes
        "wait", "check_token",
        "send_command",  # a module's command has no schema here
    }  # fmt: skip
    from sheepdog_frontend_rest import application  # noqa: F401  imports all routes

    source = "".join(inspect.getsource(module) for _, module in inspect.getmembers(routes, inspect.ismodule))
    operations = {name for name in dir(Management) if not name.startswith("_")}

    assert operations - set(re.findall(r"\bapi\.(\w+)\(", source)) == without
