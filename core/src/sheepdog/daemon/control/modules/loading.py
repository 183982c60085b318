"""Starts the modules of a node, and reports the state of those that it lacks.

Such a node still serves guests. It refuses what the module would have to act on, and health says what to install.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import NoReturn, TypeAlias, overload

import anyio

from sheepdog.contracts.command_fields import Answer
from sheepdog.contracts.modules.context import ClusterView, Finding, ModuleContext
from sheepdog.contracts.modules.hosts import Hosts, Member
from sheepdog.contracts.modules.jobs import Jobs
from sheepdog.contracts.modules.tables import R, T, Table, Tables, TextFormat, TextTable
from sheepdog.contracts.modules.tenants import C, Charge, Tenants
from sheepdog.contracts.modules.volumes import Catalog, Placement
from sheepdog.contracts.overview import Overview
from sheepdog.contracts.services import Services
from sheepdog.daemon.control.catalog.commands import Commands
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.features import Features
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, Sequencer
from sheepdog.daemon.control.jobs.runner import logging_errors
from sheepdog.daemon.control.metadata.settings import Settings, lacks_module
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import ConfigError
from sheepdog.model.modules import OUR_MODULES, RELEASED, Released, install_advice, place_of
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.wire.commands import DECLARED, OF_MODULES

FINDINGS_MAX = 10  # of one source, because they are part of every health report
TEXT_MAX = 300
STOP_S = 0.5  # for all modules of a node that stops, because guests wait meanwhile

Hooks: TypeAlias = Mapping[str, Callable[[ModuleContext], object]]
RunDog: TypeAlias = Callable[[str], Awaitable[tuple[int, str]]]


@dataclass(kw_only=True)
class Context:
    """Implements ``ModuleContext``. The contexts of one node share their lists."""

    services: Services
    state: ClusterView
    tables: Tables
    jobs: Jobs
    catalog: Catalog
    placement: Placement
    hosts: Hosts
    member: Member
    tenants: Tenants
    overview: Overview
    _essential: set[tuple[str, bytes]]
    _commands: Commands
    _sequencer: Sequencer
    _barrier: Barrier
    _features: Features
    _spawn: Spawn
    _dog: RunDog | None
    name: str = ""
    findings: list[Callable[[], Iterable[Finding]]] = field(default_factory=list)
    facts: list[Callable[[], Awaitable[Answer]]] = field(default_factory=list)
    farewells: list[Callable[[], Awaitable[None]]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.lock = self._sequencer.exclusive
        self.require = self._features.require

    @overload
    def table(self, name: str, kind: TextFormat[R], *, essential: bool = False) -> TextTable[R]: ...

    @overload
    def table(self, name: str, kind: type[T], *, essential: bool = False) -> Table[T]: ...

    def table(self, name: str, kind: type[T] | TextFormat[R], *, essential: bool = False) -> Table[T] | TextTable[R]:
        subject, prefix = place_of(self.name, name)
        if essential:
            self._essential.add((subject, prefix.encode()))
        if isinstance(kind, TextFormat):
            return TextTable(self.tables, subject, kind, prefix)
        return Table(self.tables, subject, kind, lambda _: self.jobs.wake(), prefix)

    def add_command(self, kind: type[C], handler: Callable[[C], Awaitable[Answer]], /) -> None:
        if self._commands.knows(kind.do):
            raise ConfigError(f"the node has a command {kind.do!r} already")
        self._commands.add(kind, handler)

    def add_findings(self, findings: Callable[[], Iterable[Finding]]) -> None:
        self.findings.append(findings)

    def add_facts(self, facts: Callable[[], Awaitable[Answer]]) -> None:
        self.facts.append(facts)

    def before_stop(self, work: Callable[[], Awaitable[None]]) -> None:
        self.farewells.append(work)

    async def barrier(self) -> object:
        return await self._barrier.wait()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        async def guarded() -> None:
            with logging_errors(f"a task of the module {self.name}"):
                await work()

        self._spawn(guarded)

    async def run_dog(self, words: str, /) -> tuple[int, str]:
        return (127, "this sheep cannot run dog") if self._dog is None else await self._dog(words)


class Modules:
    """The modules of one node."""

    def __init__(self, hooks: Hooks, context: Context, settings: Settings, commands: Commands) -> None:
        """:raises ConfigError: a hook has failed, and may have added a part of its module."""
        self._context = context
        self._settings = settings
        self.loaded: dict[str, object] = {}
        """What the hook of each module has returned."""
        for name, hook in hooks.items():
            try:
                self.loaded[name] = hook(replace(context, name=name))
            except Exception as error:
                raise ConfigError(f"the module {name} cannot start: {error!r}; update or uninstall it") from error
        for command, module in OF_MODULES.items():
            if not commands.knows(command):
                commands.add(DECLARED[command], partial(self._refuse, module))
                context.tenants.allow(DECLARED[command], charge=Charge.NOTHING)  # a tenant learns the reason too
        for name, released in RELEASED.items():
            if name not in self.loaded:
                self._stand_in(replace(context, name=name), released)
        context.add_findings(self._lacking)

    @property
    def _me(self) -> NodeId:
        return self._context.state.me.id

    def _stand_in(self, context: Context, released: Released) -> None:
        """Protects the state of one of our modules that this node lacks."""
        refuse = partial(self._refuse, context.name)
        tables = [context.table(subject, TextFormat[str](str, str)) for subject in released.subjects]
        context.tenants.accept(tables, refuse)
        for table in tables:
            context.tenants.show(table, refuse)  # an empty answer would say that the tenant has no rows
        if (retains := released.retains) is not None:
            volumes = context.table(retains.table, TextFormat(retains.record.pack, retains.record.unpack))
            context.catalog.add_retained(volumes, retains.prefix, self._settings.trashed_text)
            context.catalog.before_deletion(partial(self._refuse_deletion, context.name))

    def _refuse(self, module: str, *_: object) -> NoReturn:
        raise lacks_module(self._me, module)

    async def _refuse_deletion(self, module: str, lock: ClusterLock, found: LookupResult) -> bool:
        """A deletion through this node would be permanent, although the module would keep the volume."""
        await self._settings.complete()
        if module in self._settings.lacking_modules():
            raise lacks_module(self._me, module)
        return False

    def _lacking(self) -> Iterator[Finding]:
        for name in self._settings.lacking_modules():
            advice = f"run '{install_advice(name)}' there, and restart the node"
            yield Finding(
                f"the cluster uses the module {name}, which {self._me.text} lacks",
                advice if name in OUR_MODULES else f"{advice}; or delete its state with 'dog plugin forget {name}'",
            )

    async def before_stop(self) -> None:
        """See ``ModuleContext.before_stop``."""
        with anyio.move_on_after(STOP_S):
            for work in self._context.farewells:
                with logging_errors("the stop of a module"):
                    await work()

    async def facts(self) -> Answer:
        """For the health report. A source that fails is a finding."""
        facts: Answer = {}
        found: list[Finding] = []
        failure = [Finding(f"a module of {self._me.text} cannot report its health", "see the log of that node")]
        for source in self._context.facts:
            some = failure
            with logging_errors("the facts of a module"):
                facts, some = facts | await source(), []
            found += some
        for findings in self._context.findings:
            some = failure
            with logging_errors("the findings of a module"):
                some = [
                    Finding(_shown(text), _shown(advice), bool(notice))
                    for text, advice, notice in islice(findings(), FINDINGS_MAX)
                ]
            found += some
        return facts | {"findings": found}


def _shown(text: str) -> str:
    return text[:TEXT_MAX].encode(errors="backslashreplace").decode()
