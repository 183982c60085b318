"""The routes for NVMe over TCP."""

from typing import Annotated

from fastapi import Path, Query

from sheepdog.client.management import NvmeTarget, Page
from sheepdog_frontend_rest.routes.common import (
    LIMIT,
    After,
    Api,
    Body,
    Limit,
    Passphrase,
    Routes,
    VolumeInPath,
    paged,
    volume_ref,
)

routes = Routes("nvme")
Nqn = Annotated[str, Path(description="The NQN of the host.")]


class HostSecrets(Body):
    """The DH-HMAC-CHAP secrets of a host."""

    secrets: Passphrase
    """The host's secret as `nvme gen-dhchap-key` prints it, and after a blank optionally the controller's."""


@routes("GET", "/volumes/{volume}/nvme")
async def nvme_target(
    api: Api,
    volume: VolumeInPath,
    address: Annotated[str, Query(description="The IP address of the host, so that its own node is preferred.")] = "",
) -> NvmeTarget:
    """Returns what an NVMe host needs to connect to the volume. An attachment with its NQN grants it access."""
    return await api.nvme_target(volume_ref(volume), address=address)


@routes("GET", "/host-secrets")
async def list_hosts_with_secrets(api: Api, after: After = "", limit: Limit = LIMIT) -> Page[str]:
    """Lists the NQNs of the hosts that must authenticate."""
    return paged(await api.list_hosts_with_secrets(), str, after, limit)


@routes("PUT", "/host-secrets/{host}", 204)
async def set_host_secrets(api: Api, host: Nqn, new: HostSecrets) -> None:
    """Makes each new connection of the host authenticate. The cluster never returns the secrets."""
    await api.set_host_secrets(host, new.secrets.get_secret_value())


@routes("DELETE", "/host-secrets/{host}", 204)
async def remove_host_secrets(api: Api, host: Nqn) -> None:
    """Lets the host connect without authentication again."""
    await api.set_host_secrets(host, None)
