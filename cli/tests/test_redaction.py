"""A bug report loses its secrets and keeps what helps."""

import pytest

from sheepdog_cli.dog.cluster.redaction import Redactor


@pytest.mark.parametrize(
    "settings",
    [
        {"cluster": "zk:one:2181/a,auth=alice:open sesame,timeout=5"},
        {"cluster": "zk:one:2181/a, AUTH = alice:/open sesame"},
        {"cluster": "other:password=/open sesame"},
        {"frontend": ["other:port=1", "other:api-key=open sesame"]},
        {"http": {"secret": "open sesame"}},
        {"other": {"credentials": {"alice": "open sesame"}}},
        {"volume-keys": "command:fetch --login 'open sesame',now"},
        {"traces": "https://alice:sesame@collector/v1"},
    ],
)
def test_configured_secret(settings):
    """A secret of the configuration is removed from it, and from a log line that repeats the option."""
    redactor = Redactor()

    assert "sesame" not in redactor.text(f"{redactor.settings(settings)}\nstarted with {settings}")


def test_paths_stay():
    """The names of the files that hold secrets are no secrets."""
    settings = {
        "cluster": "raft:10.0.0.1:7100,password-file=./secret",
        "transport": "tls:cert=/etc/node.pem,key=/etc/node.key",
        "volume-keys": "/etc/keys",
        "port": 7000,
    }
    redactor = Redactor()

    assert redactor.settings(settings) == settings
    assert redactor.text(settings["transport"]) == settings["transport"]


@pytest.mark.parametrize(
    "secret",
    [
        "sheep1_AGyj-sesame_Z",
        f"sdt_sesame_{'0a' * 32}",
        "DHHC-1:00:ab+/sesame=:",
        "-----BEGIN EC PRIVATE KEY-----\nsesame\n-----END EC PRIVATE KEY-----",
        "Bearer sesame",
        "password=sesame",
    ],
)
def test_logged_secret(secret):
    """A secret that has reached a log is recognised by its shape, and the text around it stays."""
    text = Redactor().text(f"before {secret} after")

    assert "sesame" not in text
    assert text.startswith("before ") and text.endswith(" after")
