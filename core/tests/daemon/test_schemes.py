"""What a policy byte means is never left to which plugins happen to be installed."""

import cbor2
import pytest

from sheepdog.builtin.copies import CopiesFactory
from sheepdog.daemon.schemes import Coding, Schemes, unpack_record
from sheepdog.errors import ConfigError

POLICY = 0x21


class Coder(CopiesFactory):
    """Makes schemes that can be told apart."""

    def __init__(self, form: int = 1) -> None:
        self._form = form
        self.asked = 0

    @property
    def form(self) -> int:
        return self._form

    def accepts(self, policy: int) -> bool:
        return policy in (0, POLICY)

    def scheme(self, policy: int, shards: int):
        self.asked += 1
        return super().scheme(0, shards)


def test_another_plugin_changes_nothing() -> None:
    """With a record a second plugin that knows the byte is never asked, whatever it is called; copies stay copies."""
    acme, ec = Coder(), Coder()
    schemes = Schemes({"acme": acme, "copies": CopiesFactory(), "ec": ec}, {POLICY: Coding("ec", 1)})

    assert schemes(POLICY, 3) is schemes(POLICY, 3)
    assert schemes(0, 2).shards == 2

    assert (acme.asked, ec.asked) == (0, 1)


def test_two_claimants() -> None:
    """Without a record, a byte belongs to the only plugin that accepts it. Among several, the operator chooses."""
    factories = {"acme": Coder(), "copies": CopiesFactory(), "ec": Coder(2)}

    assert Schemes({"copies": CopiesFactory(), "ec": Coder(2)}, {}).coding(POLICY) == Coding("ec", 2)
    with pytest.raises(
        ConfigError, match="0x21 is claimed by acme and ec: select one with 'dog vdi create --redundancy NAME'"
    ):
        Schemes(factories, {})(POLICY, 3)
    assert Schemes(factories, {}, "ec").coding(POLICY) == Coding("ec", 2)
    assert Schemes(factories, {}).coding(POLICY, "acme") == Coding("acme", 1)
    assert Schemes(factories, {}, "acme").coding(0) == Coding("copies", 1)


@pytest.mark.parametrize("present", [{}, {"ec": Coder(2)}])
def test_missing_plugin(present: dict[str, Coder]) -> None:
    """Volumes of a plugin that is missing, or has another shard format by now, are refused with what to install."""
    schemes = Schemes({"copies": CopiesFactory(), **present}, {POLICY: Coding("ec", 1)})

    with pytest.raises(
        ConfigError, match=r"0x21 need the redundancy plugin ec \(form 1\); try: pip install sheepdog-r"
    ):
        schemes(POLICY, 3)


def test_record_on_disk() -> None:
    """The file counts for its own cluster only; a damaged one is no empty one."""
    record, data = {POLICY: Coding("ec", 1)}, cbor2.dumps([7, [[POLICY, "ec", 1]]])

    assert unpack_record(data, 7) == record
    assert unpack_record(data, 8) == unpack_record(b"", 7) == {}
    for damaged in (data[:-3], b"\x82\x07\x81\x01", b"nonsense"):
        with pytest.raises(ConfigError, match="is damaged"):
            unpack_record(damaged, 7)
