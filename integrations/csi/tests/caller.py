"""Calls the driver over gRPC, as Kubernetes does."""

from __future__ import annotations

import sys
from contextlib import contextmanager

import grpc
import pytest

from sheepdog_csi.protocol import PACKAGE, SERVICES, Mode, message_class

MiB = 1 << 20
PROGRAM = [sys.executable, "-m", "sheepdog_csi"]
CALL_S = 600
HERE, ELSEWHERE = "127.0.0.1", "192.0.2.7"  # two nodes: the host of the sheep, and one that exists only by name
SECRET = {"passphrase": "open sesame\n"}


def mounted(file_system="", mode=Mode.SINGLE_NODE_WRITER, flags=()):
    return {"mount": {"fs_type": file_system, "mount_flags": flags}, "access_mode": {"mode": mode}}


def raw(mode=Mode.SINGLE_NODE_WRITER):
    return {"block": {}, "access_mode": {"mode": mode}}


def from_snapshot(snapshot_id):
    return {"volume_content_source": {"snapshot": {"snapshot_id": snapshot_id}}}


def from_volume(volume_id):
    return {"volume_content_source": {"volume": {"volume_id": volume_id}}}


@contextmanager
def refused(code, words=""):
    """The call in the block fails with this status code, and with these words in its message."""
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert (caught.value.code().name, words in caught.value.details()) == (code, True), caught.value.details()


class Caller:
    """Each call of the specification is a method, with the fields of its request as keyword arguments."""

    def __init__(self, target):
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
        self._channel = grpc.insecure_channel(target, options)

    def close(self):
        self._channel.close()

    def start(self, method, **fields):
        """Returns the future of a call."""
        (service,) = (name for name, methods in SERVICES.items() if method in methods)
        request, response = message_class(f"{method}Request"), message_class(f"{method}Response")
        call = self._channel.unary_unary(
            f"/{PACKAGE}.{service}/{method}", request.SerializeToString, response.FromString
        )
        return call.future(request(**fields), timeout=CALL_S, wait_for_ready=True)

    def __getattr__(self, method):
        return lambda **fields: self.start(method, **fields).result()

    def create(self, name, size_bytes=16 * MiB, capability=None, **fields):
        """Returns the id of the volume."""
        fields.setdefault("capacity_range", {"required_bytes": size_bytes})
        return self.CreateVolume(name=name, volume_capabilities=[capability or mounted()], **fields).volume.volume_id

    def snapshot(self, name, volume_id):
        """Returns the id of the snapshot."""
        return self.CreateSnapshot(name=name, source_volume_id=volume_id).snapshot.snapshot_id

    def attach(self, volume_id, node_id=HERE, capability=None):
        self.ControllerPublishVolume(volume_id=volume_id, node_id=node_id, volume_capability=capability or mounted())

    def detach(self, volume_id, node_id=HERE):
        self.ControllerUnpublishVolume(volume_id=volume_id, node_id=node_id)
