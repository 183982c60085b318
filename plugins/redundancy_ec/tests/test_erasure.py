"""Erasure coding: the kit, and the bytes of the original."""

import random
from functools import reduce
from operator import xor

import pytest
from tests.support.vectors import vectors

from sheepdog.api import ConfigError
from sheepdog.testing.kits.redundancy import RedundancyKit, StoredObject
from sheepdog_redundancy_ec.galois import invert_matrix, make_code, multiply, multiply_matrices, product_table
from sheepdog_redundancy_ec.scheme import PART_BYTES, ErasureFactory, unpack_policy


def model(code, rows):
    """The parity shards in plain Python: multiplication by ``bytes.translate``, and addition by XOR."""
    parity = []
    for factors in code.parity_rows:
        products = (row.translate(product_table(factor)) for factor, row in zip(factors, rows, strict=True))
        parity.append(reduce(xor, map(int.from_bytes, products)).to_bytes(len(rows[0])))
    return parity


class TestErasureConforms(RedundancyKit):
    cases = ((0x11, 3), (0x12, 4), (0x22, 6), (0x43, 11), (0x8F, 31))
    forbidden = ((0x22, 5), (0x22, 7), (0x11, 31), (0x30, 6), (0x31, 7), (0, 3))

    @pytest.fixture
    def factory(self):
        return ErasureFactory()


def policy_of(data, parity):
    return data // 2 << 4 | parity


def test_matrix_rows():
    """The generator matrices are those of docs/reference/data-model.md#erasure-coding."""
    rows = {
        (2, 1): ["0302"],
        (2, 2): ["0302", "0504"],
        (4, 1): ["7740380e"],
        (4, 2): ["7740380e", "c7a70d6c"],
        (8, 3): ["8918d07d92a4f5fe", "36f8d0ce2519fb16", "5fcda3405048f69e"],
    }
    for (data, parity), expected in rows.items():
        assert [row.hex() for row in make_code(data, parity).parity_rows] == expected


def test_known_stripe():
    """The 4:2 parity of a counting stripe is the one that the original computes."""
    stripe = bytes(i % 256 for i in range(512))

    writes = ErasureFactory().scheme(0x22, 6).split(stripe, offset_bytes=0)

    assert bytes(writes[4].data[:8]).hex() == "d4d5d6d7d0d1d2d3"
    assert bytes(writes[5].data[:8]).hex() == "7d7c7f7e79787b7a"


def test_vectors():
    """Every recorded code gives the original's parity, shard for shard."""
    recorded = vectors()["erasure"]
    assert recorded["stripe_bytes"] == 512
    for code in recorded["codes"]:
        data, parity = code["data"], code["parity"]
        scheme = ErasureFactory().scheme(int(code["policy_byte"], 16), data + parity)
        for name, expected in code["parity_strips"].items():
            stripe = bytes.fromhex(recorded["inputs"][name])
            writes = scheme.split(stripe, offset_bytes=0)

            assert len(writes[0].data) == code["strip_bytes"]
            assert b"".join(bytes(write.data) for write in writes[:data]) == stripe
            assert [bytes(write.data).hex() for write in writes[data:]] == expected, (data, parity, name)


@pytest.mark.parametrize("data", [2, 4, 8, 16])
@pytest.mark.parametrize("parity", [1, 2, 15])
def test_agrees_with_the_model(data, parity):
    """The parity is to the byte what plain Python computes, also over many stripes."""
    content = bytes(i * 31 % 253 for i in range(512 * 40))

    writes = ErasureFactory().scheme(policy_of(data, parity), data + parity).split(content, offset_bytes=0)

    shards = [bytes(write.data) for write in writes]
    assert shards[data:] == model(make_code(data, parity), shards[:data])


@pytest.mark.parametrize("data", [2, 4, 16])
@pytest.mark.parametrize("length", [PART_BYTES, PART_BYTES + 512, 6 * PART_BYTES - 512])
def test_encoded_in_parts(data, length):
    """A long write that is encoded in parts gives the same shards as one that is encoded whole."""
    content = random.Random(length).randbytes(length)
    width = 512 // data
    rows = [b"".join(content[at : at + width] for at in range(k * width, length, 512)) for k in range(data)]

    writes = ErasureFactory().scheme(policy_of(data, 2), data + 2).split(content, offset_bytes=1024)

    assert [bytes(write.data) for write in writes] == rows + model(make_code(data, 2), rows)
    assert {write.offset_bytes for write in writes} == {1024 // data}


@pytest.mark.parametrize("data", [2, 4, 8, 16])
def test_units_encoded_in_parts(data):
    """Every code has a stripe unit of 4 KiB, and a long write puts each unit where the data model says."""
    content = random.Random(data).randbytes(2 * PART_BYTES + data * 4096)
    rows = [b"".join(content[at : at + 4096] for at in range(k * 4096, len(content), data * 4096)) for k in range(data)]
    scheme = ErasureFactory().scheme(policy_of(data, 2), data + 2).with_unit(4096)

    writes = scheme.split(content, offset_bytes=3 * data * 4096)

    assert [bytes(write.data) for write in writes] == rows + model(make_code(data, 2), rows)
    assert {write.offset_bytes for write in writes} == {3 * 4096}


def test_every_loss_of_two_of_six():
    """4:2 survives the loss of any two shards, whole and in part."""
    scheme = ErasureFactory().scheme(0x22, 6)
    stored = StoredObject(scheme)
    stored.fill(seed=11)
    for first in range(6):
        for second in range(first):
            left = [index for index in range(6) if index not in (first, second)]

            assert stored.read(0, 8192, left) == stored.plain
            assert stored.read(700, 1111, left) == stored.plain[700:1811]


def test_degraded_read_is_narrow():
    """A lost shard costs d short reads, not whole stripes of everything."""
    scheme = ErasureFactory().scheme(0x22, 6)

    plan = scheme.plan_read(10, 20, [1, 2, 3, 4])

    assert plan == [(1, 10, 20), (2, 10, 20), (3, 10, 20), (4, 10, 20)]


def test_policy_bytes():
    """(d/2)<<4|p, and nothing else is a policy."""
    assert [unpack_policy(byte) for byte in (0x11, 0x22, 0x43, 0x8F)] == [(2, 1), (4, 2), (8, 3), (16, 15)]
    for byte in (0, 0x10, 0x01, 0x31, 0x51, 0x92, 0x122, -1):
        with pytest.raises(ConfigError):
            unpack_policy(byte)


def test_inverse_of_matrix():
    """A matrix times its inverse is the identity, so any d rows can be decoded."""
    matrix = make_code(8, 7).matrix[5:13]

    product = multiply_matrices(matrix, invert_matrix(matrix))

    assert product == tuple(bytes(int(row == column) for column in range(8)) for row in range(8))


def test_field():
    """Multiplication distributes over addition, which is XOR."""
    for a in range(0, 256, 7):
        for b in range(0, 256, 11):
            assert multiply(a, b) == multiply(b, a)
            assert multiply(a, b ^ 0x53) == multiply(a, b) ^ multiply(a, 0x53)
