"""The log tells an operator what strangers may do."""

from sheepdog.daemon.exposure import sentences


def test_only_what_the_network_reaches() -> None:
    """Loopback, Unix sockets and whatever asks for certificates are not mentioned."""
    assert sentences(
        [
            (["0.0.0.0:7000", "[::]:7000", "unix:/srv/sock", "10.1.0.5:7001"], "do all"),
            (["127.0.0.1:10809", "[::1]:10809"], "read"),
            (["10.0.0.1:10810"], ""),
            (["[fe80::1%eth0]:10811"], "read"),
        ]
    ) == [
        "whoever reaches 0.0.0.0:7000 or [::]:7000 or 10.1.0.5:7001 may do all",
        "whoever reaches [fe80::1%eth0]:10811 may read",
    ]
