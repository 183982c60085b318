"""Certificates of one cluster."""

from __future__ import annotations

import pytest

from sheepdog.api import Credentials, Identity, Role
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.toolkit.textfiles import write_text

NODE = Identity(Role.NODE, "node")
CLIENT = Identity(Role.CLIENT, "client", frozenset({b"web01"}))


class Certificates:
    """Files of one authority below a directory."""

    def __init__(self, directory):
        self.directory = directory
        self.authority = Authority.new()

    def issue(self, identity, *, name=None, days=365):
        """The path of a new certificate with its key and authority."""
        path = str(self.directory / f"{name or identity.role.value}.pem")
        write_text(path, self.authority.issue(identity, days), mode=0o600)
        return path

    def credentials(self, identity, **how):
        return Credentials(self.issue(identity, **how))


@pytest.fixture
def certificates(tmp_path):
    return Certificates(tmp_path)
