"""The netlink messages of the kernel's NBD driver. This is the only module that imports pyroute2."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyroute2 import netlink

FAMILY = "nbd"
VERSION = 1
_PREFIX = "NBD_ATTR_"


class _Message(netlink.genlmsg):  # type: ignore[misc]  # pyroute2 publishes no types
    """The position of an attribute in a map is its number."""

    nla_map = (
        ("NBD_ATTR_UNSPEC", "none"),
        ("NBD_ATTR_INDEX", "uint32"),
        ("NBD_ATTR_SIZE_BYTES", "uint64"),
        ("NBD_ATTR_BLOCK_SIZE_BYTES", "uint64"),
        ("NBD_ATTR_TIMEOUT", "uint64"),
        ("NBD_ATTR_SERVER_FLAGS", "uint64"),
        ("NBD_ATTR_CLIENT_FLAGS", "uint64"),
        ("NBD_ATTR_SOCKETS", "Sockets"),
        ("NBD_ATTR_DEAD_CONN_TIMEOUT", "uint64"),
        ("NBD_ATTR_DEVICE_LIST", "hex"),
        ("NBD_ATTR_BACKEND_IDENTIFIER", "asciiz"),
    )

    class Sockets(netlink.nla):  # type: ignore[misc]  # as above
        nla_map = (("NBD_SOCK_ITEM_UNSPEC", "none"), ("NBD_SOCK_ITEM", "Item"))

        class Item(netlink.nla):  # type: ignore[misc]  # as above
            nla_map = (("NBD_SOCK_UNSPEC", "none"), ("NBD_SOCK_FD", "uint32"))


def request(family: int, command: int, attributes: Mapping[str, int | str]) -> bytes:
    """A command for the driver.

    :param attributes: by their names without ``NBD_ATTR_``. The value of ``SOCKETS`` is one file descriptor.
    """
    message = _Message()
    for name, value in attributes.items():
        nested = {"attrs": [("NBD_SOCK_ITEM", {"attrs": [("NBD_SOCK_FD", value)]})]}
        message["attrs"].append((_PREFIX + name, nested if name == "SOCKETS" else value))
    return _encode(message, family, command)


def decode(data: bytes) -> tuple[int, int | None]:
    """The command and the device index of a reply or an event."""
    message = _Message(data)
    message.decode()
    return message["cmd"], message.get_attr("NBD_ATTR_INDEX")


def family_request() -> bytes:
    """Asks for the numbers that the kernel has given to the driver."""
    message = netlink.ctrlmsg()
    message["attrs"].append(("CTRL_ATTR_FAMILY_NAME", FAMILY))
    return _encode(message, netlink.GENL_ID_CTRL, netlink.CTRL_CMD_GETFAMILY)


def decode_family(data: bytes) -> tuple[int, int]:
    """The number of the family and that of its only multicast group."""
    message = netlink.ctrlmsg(data)
    message.decode()
    group = message.get_attr("CTRL_ATTR_MCAST_GROUPS")[0]
    return message.get_attr("CTRL_ATTR_FAMILY_ID"), group.get_attr("CTRL_ATTR_MCAST_GRP_ID")


def error_code(data: bytes) -> int | None:
    """The errno of an acknowledgement, which is 0 for success; ``None`` for any other message."""
    message = netlink.nlmsg(data)
    message.decode()
    if message["header"]["type"] != netlink.NLMSG_ERROR:
        return None
    acknowledgement = _Acknowledgement(data)
    acknowledgement.decode()
    return -int(acknowledgement["error"])


class _Acknowledgement(netlink.nlmsg):  # type: ignore[misc]  # as above
    fields = (("error", "i"),)


def _encode(message: Any, family: int, command: int) -> bytes:  # Any: pyroute2 publishes no types
    message["cmd"], message["version"] = command, VERSION
    message["header"]["type"] = family
    message["header"]["flags"] = netlink.NLM_F_REQUEST | netlink.NLM_F_ACK
    message.encode()
    return bytes(message.data)
