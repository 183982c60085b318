"""Takes a snapshot at a later time: ``Client().send_command(Later(volume="web", tag="before", seconds=600))``.

The command only stores a row. The job follows from the rows, so any node can take it over, also after an outage.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from sheepdog.api import InvalidParameters, VdiExists, VdiNotFound, hookimpl
from sheepdog.modules import CANCELLED, DONE, Answer, Command, Finding, Kind, ModuleContext, Outcome, Progress, Work

SHEEPDOG_API = (1, 4)


class Later(Command):
    """The node checks the types of these fields."""

    do = "sample-later"
    volume: str = ""
    tag: str = ""
    seconds: int = 0


@dataclass(frozen=True)
class Wish:
    """A row. Its key is the id of its job."""

    volume: str = ""
    tag: str = ""
    due: float = 0.0


class LateSnapshots(Kind):
    name = "sample"

    def __init__(self, context: ModuleContext) -> None:
        self._context = context
        self._wishes = context.table("wishes", Wish)
        context.jobs.add(self)
        context.add_command(Later, self._add)
        context.add_findings(self._findings)

    async def _add(self, command: Later) -> Answer:
        if not (command.volume and command.tag):
            raise InvalidParameters("give a volume and a tag")
        services = self._context.services
        number = f"sample-{services.random.getrandbits(48):x}"
        wish = Wish(command.volume, command.tag, services.clock.time() + command.seconds)
        await self._context.tables.change([self._wishes.change(number, wish)])
        return {"job": number}

    def _findings(self) -> Iterator[Finding]:
        if count := len(self._wishes.records):
            yield Finding(f"snapshots that are planned: {count}", notice=True)

    def wanted(self) -> list[Work]:
        wishes = self._wishes.records.items()
        return [Work(number, f"snapshot of {wish.volume}", due=wish.due) for number, wish in wishes]

    async def step(self, work: Work, progress: Progress) -> None:
        wish, outcome = self._wishes.records[work.id], Outcome(DONE)
        try:
            with suppress(VdiExists):  # a step can be repeated
                await self._context.catalog.orders().snapshot(wish.volume, wish.tag)
        except VdiNotFound as error:
            outcome = Outcome(CANCELLED, str(error))
        await self._end(work, outcome)

    async def cancel(self, number: str) -> None:
        if work := self.find(number):
            await self._end(work, Outcome(CANCELLED, "an operator has cancelled it"))

    async def _end(self, work: Work, outcome: Outcome) -> None:
        ended = self._context.jobs.records.ended(self.name, work, outcome)
        await self._context.tables.change([self._wishes.change(work.id, None), ended])


@hookimpl
def sheepdog_module(context: ModuleContext) -> LateSnapshots:
    return LateSnapshots(context)
