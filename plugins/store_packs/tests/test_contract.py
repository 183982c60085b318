"""The thin store keeps the store contract, in each of its modes."""

from dataclasses import replace

import pytest

from sheepdog.testing.kits.store import StoreKit

from .helpers import corrupt, thin_store


class CorruptPacks:
    @pytest.fixture
    def corrupt(self):
        return corrupt


class TestThin(CorruptPacks, StoreKit):
    several_disks = True

    @pytest.fixture
    def store_factory(self):
        return thin_store


class TestWithoutFlushesAndWithDirectIo(CorruptPacks, StoreKit):
    @pytest.fixture
    def store_factory(self):
        return lambda options: thin_store(replace(options, direct_io=True), durable=False)
