"""The Controller service for volumes. It keeps no state: a volume's id is its stable id in the cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from grpc import StatusCode

from sheepdog.client.management import Client, Page, Unrestricted, Volume
from sheepdog.errors import InvalidParameters, VdiExists, VdiLocked, VdiNotFound
from sheepdog.management.base import PAGE_ITEMS_MAX
from sheepdog.model.attachments import canonical_host
from sheepdog.model.hosts import host_of
from sheepdog_csi.access import access_of
from sheepdog_csi.calls import Refusal, Running, by_id, require
from sheepdog_csi.parameters import is_in, parameters_of, size_in
from sheepdog_csi.protocol import ControllerCapability, Message, Reply
from sheepdog_csi.provisioning import CLONE_TAG, Provisioning, apply_settings


class Controller:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Client) -> None:
        self._cluster = cluster
        self._running = Running()

    def controller_get_capabilities(self, request: Message) -> Reply:
        return {"capabilities": [{"rpc": {"type": one}} for one in ControllerCapability]}

    # ---- the life of a volume

    def create_volume(self, request: Message) -> Reply:
        """The volume has no topology. Kubernetes would keep that for good, even after the nodes stop reporting one."""
        require(request, "name", "volume_capabilities")
        with self._running.alone(f"the name {request.name}"):
            volume = Provisioning(self._cluster, request).run()
        source = request.volume_content_source if request.HasField("volume_content_source") else None
        return {"volume": {**_volume(volume), "content_source": source}}

    def delete_volume(self, request: Message) -> Reply:
        """The volume's snapshots stay, except one that an interrupted cloning has left."""
        require(request, "volume_id")
        with self._running.alone(f"the volume {request.volume_id}"), suppress(VdiNotFound):
            volume = by_id(request.volume_id)
            for snapshot in self._cluster.list_snapshots(volume):
                if snapshot.tag.startswith(CLONE_TAG):
                    self._cluster.delete_snapshot(snapshot)
            self._cluster.delete_volume(volume)
        return {}

    def controller_expand_volume(self, request: Message) -> Reply:
        """A raw device needs the node too, which waits until the kernel has the new size."""
        require(request, "volume_id", "capacity_range")
        with self._running.alone(f"the volume {request.volume_id}"):
            volume = self._cluster.get_volume(by_id(request.volume_id))
            if not is_in(volume.size_bytes, request.capacity_range):
                size_bytes = size_in(request.capacity_range, least_bytes=volume.size_bytes)
                try:
                    volume = self._cluster.resize_volume(volume, size_bytes)
                except InvalidParameters as error:
                    raise Refusal(StatusCode.OUT_OF_RANGE, str(error)) from None
        return {"capacity_bytes": volume.size_bytes, "node_expansion_required": True}

    def controller_modify_volume(self, request: Message) -> Reply:
        require(request, "volume_id")
        with self._running.alone(f"the volume {request.volume_id}"):
            volume = self._cluster.get_volume(by_id(request.volume_id))
            apply_settings(self._cluster, volume, parameters_of({}, request.mutable_parameters))
        return {}

    # ---- attachments

    def controller_publish_volume(self, request: Message) -> Reply:
        """Readers are attached too, so that no node can become the only writer beside them."""
        require(request, "volume_id", "node_id", "volume_capability")
        shared = access_of(request.volume_capability).shared
        with self._running.alone(f"the volume {request.volume_id}"):
            volume, host = self._cluster.get_volume(by_id(request.volume_id)), _host(request.node_id)
            if host is None:
                raise Refusal(StatusCode.NOT_FOUND, f"no node has the id {request.node_id!r:.80}; an id is an address")
            attached = volume.attachments
            if attached is not None and host not in attached.hosts:
                self._refuse_former_user(volume, host)
            elif attached is not None and attached.shared != shared:
                raise VdiExists(f"the volume is already attached to {host} as {attached.mode}")
            self._cluster.attach(volume, host, shared=shared)
        return {}

    def _refuse_former_user(self, volume: Volume, host: str) -> None:
        """A fenced node may still have the volume mounted. Attaching it would let that outdated mount write again."""
        usage = self._cluster.usage(vid=volume.vid)
        if host in usage.hosts.get(volume.vid, ()):
            raise VdiLocked(
                f"{host} still has the volume open from before it was detached; unmount it, or reboot {host}"
            )
        if any(host_of_member(member) == host for member in usage.silent):
            raise Refusal(StatusCode.UNAVAILABLE, f"the sheep on {host} does not answer")

    def controller_unpublish_volume(self, request: Message) -> Reply:
        """On success, no write of the node can be applied any more. Without a node, that is true of all nodes."""
        require(request, "volume_id")
        host = _host(request.node_id)
        if host is not None or not request.node_id:
            with self._running.alone(f"the volume {request.volume_id}"), suppress(VdiNotFound, Unrestricted):
                self._cluster.detach(by_id(request.volume_id), host)
        return {}

    # ---- questions

    def validate_volume_capabilities(self, request: Message) -> Reply:
        require(request, "volume_id", "volume_capabilities")
        volume = self._cluster.get_volume(by_id(request.volume_id))
        try:
            for capability in request.volume_capabilities:
                access_of(capability)
            wanted = parameters_of(request.parameters, request.mutable_parameters)
        except InvalidParameters as error:
            return {"message": str(error)}
        if request.parameters and (difference := wanted.difference(volume)):
            return {"message": f"the volume {difference}"}
        maps = {name: dict(getattr(request, name)) for name in ("volume_context", "parameters", "mutable_parameters")}
        return {"confirmed": {"volume_capabilities": request.volume_capabilities, **maps}}

    def controller_get_volume(self, request: Message) -> Reply:
        require(request, "volume_id")
        return _entry(self._cluster.get_volume(by_id(request.volume_id)))

    def list_volumes(self, request: Message) -> Reply:
        """Lists all volumes of the cluster, because an operator can hand any of them to a container."""
        page = page_for(request, lambda after, limit: self._cluster.page_of_volumes(after=after, limit=limit))
        return {"entries": [_entry(volume) for volume in page.items], "next_token": page.next}

    def get_capacity(self, request: Message) -> Reply:
        wanted = parameters_of(request.parameters, {})
        try:
            for capability in request.volume_capabilities:
                if capability.access_mode.mode:  # Kubernetes' provisioner asks without a mode
                    access_of(capability)
        except InvalidParameters:
            return {"available_capacity": 0}
        whole = self._cluster.capacity(brief=True)
        space = whole.classes.get(wanted.disk_class) if wanted.disk_class else whole
        if space is None:
            return {"available_capacity": 0}
        return {"available_capacity": space.with_redundancy(space.available_bytes, wanted.redundancy)}


def page_for[T](request: Message, fetch: Callable[[str | None, int], Page[T]]) -> Page[T]:
    """The page that a request for a list asks for. Without ``max_entries``, it has all remaining items.

    :param fetch: returns a page, given the token and the number of items.
    """
    if request.max_entries < 0:
        raise InvalidParameters("max_entries cannot be negative")
    try:
        bytes.fromhex(request.starting_token)
    except ValueError:
        raise Refusal(StatusCode.ABORTED, "the starting_token is invalid; start again without one") from None
    page = fetch(request.starting_token or None, min(request.max_entries or PAGE_ITEMS_MAX, PAGE_ITEMS_MAX))
    while page.next is not None and not request.max_entries:
        more = fetch(page.next, PAGE_ITEMS_MAX)
        page = Page(page.items + more.items, more.next)
    return page


def host_of_member(name: str) -> str:
    """The address in the name of a member, as attachments spell it."""
    return canonical_host(host_of(name))


def _host(node_id: str) -> str | None:
    try:
        return canonical_host(node_id)
    except InvalidParameters:
        return None


def _volume(volume: Volume) -> Reply:
    return {"volume_id": volume.id, "capacity_bytes": volume.size_bytes}


def _entry(volume: Volume) -> Reply:
    message = f"the volume is {volume.state}" + (f": it {volume.reason}" if volume.reason else "")
    status = {
        "published_node_ids": volume.attachments.hosts if volume.attachments else (),
        "volume_condition": {"abnormal": volume.state != "available", "message": message},
    }
    return {"volume": _volume(volume), "status": status}
