"""The transport of a simulated node with a second network."""

from __future__ import annotations

from sheepdog.contracts.transport import Accept, Address, Channel, Listener, Transport


class TwoNetworks(Transport):
    """The transport of a machine with two interfaces. It uses the second for addresses on the second network."""

    def __init__(self, main: Transport, second: Transport, second_host: str) -> None:
        self._main = main
        self._second = second
        self._prefix = second_host[: second_host.index(".", 3) + 1]  # the first two octets

    def _of(self, address: Address) -> Transport:
        return self._second if address.startswith(self._prefix) else self._main

    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        return await self._of(address).connect(address, make_receiver)

    async def listen(self, address: Address, accept: Accept) -> Listener:
        return await self._of(address).listen(address, accept)

    async def aclose(self) -> None:
        await self._main.aclose()
        await self._second.aclose()
