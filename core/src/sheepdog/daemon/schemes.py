"""Selects the redundancy plugin that encodes a volume's shards.

One byte of the inode, the policy, says how its objects are stored. Several plugins may accept the same byte and encode
differently. The cluster therefore records which plugin each byte belongs to; see ``metadata/codings.py``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import cbor2

from sheepdog.contracts.redundancy import RedundancyFactory, RedundancyScheme
from sheepdog.errors import ConfigError, ProtocolError
from sheepdog.model.ids import is_data

COPIES = "copies"  # the plugin of policy 0, whatever else is installed


class Coding(NamedTuple):
    """A redundancy plugin, and the version of its shard format."""

    plugin: str
    form: int

    @property
    def text(self) -> str:
        return f"{self.plugin} (form {self.form})"


class Schemes:
    """Schemes by policy byte and number of shards."""

    def __init__(
        self, factories: Mapping[str, RedundancyFactory], recorded: Mapping[int, Coding], chosen: str | None = None
    ) -> None:
        """
        :param factories: by the names of their plugins.
        :param recorded: what the cluster agreed upon; may change at any time.
        :param chosen: the plugin of bytes that are not recorded, where several know them.
        """
        self.installed = tuple(Coding(name, factory.form) for name, factory in factories.items())
        self._factories = factories
        self._recorded = recorded
        self._chosen = chosen
        self._of_copies = next((one for one in self.installed if one.plugin == COPIES), None)
        self._made: dict[tuple[int, int, Coding], RedundancyScheme] = {}

    def __call__(self, policy: int, shards: int) -> RedundancyScheme:
        """The scheme, from a cache.

        :raises ConfigError: as ``coding``, or the byte and the number do not belong together.
        """
        coding = self._recorded.get(policy) or (None if policy else self._of_copies) or self.coding(policy)
        scheme = self._made.get((policy, shards, coding))
        if scheme is None:
            if coding not in self.installed:
                raise ConfigError(f"volumes with policy 0x{policy:02x} need {missing(coding)}")
            scheme = self._factories[coding.plugin].scheme(policy, shards)
            self._made[policy, shards, coding] = scheme
        return scheme

    def coding(self, policy: int, plugin: str = "") -> Coding:
        """The plugin for a policy byte that is not recorded yet.

        :param plugin: accept only this plugin.
        :raises ConfigError: no plugin knows it, or several do and none was chosen.
        """
        if not policy:
            plugin = COPIES
        known = [one for one in self.installed if self._factories[one.plugin].accepts(policy)]
        wanted = [one for one in known if one.plugin == (plugin or self._chosen)]
        if wanted or (len(known) == 1 and not plugin):
            return (wanted or known)[0]
        if plugin:
            raise ConfigError(f"the redundancy plugin {plugin!r} is not installed, or does not support 0x{policy:02x}")
        if not known:
            raise ConfigError(
                f"no installed redundancy plugin supports the policy 0x{policy:02x}; try: pip install "
                "sheepdog-redundancy-ec"
            )
        names = " and ".join(one.plugin for one in known)
        raise ConfigError(
            f"the policy 0x{policy:02x} is claimed by {names}: select one with 'dog vdi create --redundancy NAME' "
            "for new volumes, and with 'sheep --redundancy NAME' for older ones"
        )


def unit_of(oid: int, unit_shift: int) -> int:
    """The bytes of the stripe unit of an object whose vid has this shift; 0 for the plugin's own layout.

    Only data objects have the unit. An attribute has the hash of a name in place of a vid, and so outlives that vid.
    """
    return 1 << unit_shift if unit_shift and is_data(oid) else 0


def scheme_for(oid: int, code: RedundancyScheme, unit_shift: int) -> RedundancyScheme:
    """The layout of an object whose vid has this code and this stripe unit. Nothing else derives one.

    :raises ConfigError: the plugin lacks the unit. Its own layout would put the bytes in other places.
    """
    unit_bytes = unit_of(oid, unit_shift)
    scheme = code.with_unit(unit_bytes) if unit_bytes else code
    if scheme is None:
        raise ConfigError(
            f"the redundancy plugin of policy 0x{code.policy:02x} has no stripe unit of {unit_bytes} bytes; upgrade it"
        )
    return scheme


def missing(coding: Coding) -> str:
    """What to install."""
    from sheepdog.plugins import package_for

    return f"the redundancy plugin {coding.text}; try: pip install {package_for('redundancy', coding.plugin)}"


def pack_codings(codings: Mapping[int, Coding]) -> list[list[Any]]:  # Any: what CBOR carries
    """For CBOR."""
    return [[policy, *coding] for policy, coding in sorted(codings.items())]


def unpack_codings(value: Any) -> dict[int, Coding]:  # Any: as above
    """Decodes the result of ``pack_codings``.

    :raises ProtocolError: the value is malformed.
    """
    if not isinstance(value, list) or not all(
        isinstance(one, list) and len(one) == 3 and isinstance(one[0], int) for one in value
    ):
        raise ProtocolError(f"{value!r} is not a valid record of redundancy plugins")
    return {int(policy): unpack_coding(rest) for policy, *rest in value}


def unpack_coding(value: Any) -> Coding:  # Any: as above
    """A plugin and its form, as a list.

    :raises ProtocolError: it is something else.
    """
    if not (isinstance(value, list) and len(value) == 2 and isinstance(value[0], str) and isinstance(value[1], int)):
        raise ProtocolError(f"{value!r} is not a redundancy plugin")
    return Coding(*value)


def row_of_coding(policy: int, coding: Coding) -> tuple[bytes, str]:
    """The key and the text in the table ``CODING``."""
    return b"%x" % policy, f"{coding.plugin} {coding.form}"


def codings_of_rows(rows: Mapping[bytes, str]) -> dict[int, Coding]:
    """What the table ``CODING`` says."""
    found = {}
    for key, text in rows.items():
        plugin, _, form = text.rpartition(" ")
        with suppress(ValueError):  # a client may have stored it
            found[int(key, 16)] = Coding(plugin, int(form))
    return found


def unpack_record(data: bytes, ctime: int) -> dict[int, Coding]:
    """What the file ``redundancy`` says of the cluster ``ctime``; nothing if it is of another one.

    :raises ConfigError: it is damaged.
    """
    if not data:
        return {}
    try:
        cluster, records = cbor2.loads(data)
        return unpack_codings(records) if cluster == ctime else {}
    except (cbor2.CBORDecodeError, ProtocolError, TypeError, ValueError) as error:
        raise ConfigError(f"the record of redundancy plugins is damaged: {error}") from None
