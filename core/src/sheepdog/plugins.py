"""Finds plugins and loads the chosen ones: the only module that uses stevedore and pluggy.

stevedore decides which plugins are in the process: exactly the chosen entry point is imported. pluggy decides what they
may say: the module is registered against the hook specifications, and everything that it marks must fit one. Names are
resolved once, when ``sheep`` starts; what comes out are plain objects, and nothing on the data path comes back here.

What is installed is read from ``importlib.metadata`` without importing any backend, so ``dog plugin list`` stays cheap.
stevedore is given those entry points instead of reading its own copy: it keeps one on disk (``~/.cache``), keyed by
modification times rounded to about two minutes, which can be stale just after ``pip install``, and a daemon has no
business writing to a home directory.
"""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.resources
import logging
import os
import re
import sys
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from sheepdog import errors

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

    import pluggy

    from sheepdog.contracts.cluster import ClusterDriver
    from sheepdog.contracts.frontend import FrontEnd
    from sheepdog.contracts.modules.context import ModuleContext
    from sheepdog.contracts.redundancy import RedundancyFactory
    from sheepdog.contracts.stopped_disks import StoppedDisk
    from sheepdog.contracts.store import ObjectStore, StoreOptions
    from sheepdog.contracts.transport import Transport
    from sheepdog.model.node import Node

logger = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PluginKind:
    """One of the things that can be plugged in."""

    name: str
    """What error messages and ``dog plugin list`` call it."""

    group: str
    """The entry point group."""

    hook: str | None
    """The hook that a plugin of this kind must implement; ``None`` for observers and commands, which need none."""


KINDS: Mapping[str, PluginKind] = {
    kind.name: kind
    for kind in (
        PluginKind("cluster", "sheepdog.cluster", "sheepdog_cluster_driver"),
        PluginKind("store", "sheepdog.store", "sheepdog_object_store"),
        PluginKind("redundancy", "sheepdog.redundancy", "sheepdog_redundancy"),
        PluginKind("transport", "sheepdog.transport", "sheepdog_transport"),
        PluginKind("frontend", "sheepdog.frontend", "sheepdog_frontend"),
        PluginKind("module", "sheepdog.module", "sheepdog_module"),
        PluginKind("observer", "sheepdog.observer", None),
        PluginKind("command", "sheepdog.command", None),
    )
}

OUR_COMMANDS: Mapping[str, str] = {
    "backup": "sheepdog-backup",
    "http": "sheepdog-frontend-http",
    "mount": "sheepdog-frontend-fuse",
    "notify": "sheepdog-module-notify",
    "nvme": "sheepdog-frontend-nvme",
    "umount": "sheepdog-frontend-fuse",
    "vdi.map": "sheepdog-map",
    "vdi.mapped": "sheepdog-map",
    "vdi.mirror": "sheepdog-mirror",
    "vdi.unmap": "sheepdog-map",
}
"""The released commands of dog that are plugins, and their distributions."""

# Plugin names that are not the last word of their distribution's name.
_DISTRIBUTIONS = {("cluster", "zookeeper"): "sheepdog-cluster-zk", ("frontend", "traces"): "sheepdog-frontend-metrics"}
_DISTRIBUTIONS |= {("command", name): distribution for name, distribution in OUR_COMMANDS.items()}


@dataclass(frozen=True, slots=True)
class PluginRow:
    """An installed plugin, as far as can be told without importing it."""

    kind: str
    name: str
    distribution: str
    version: str
    state: str
    """``ok``, ``ambiguous`` (two distributions claim the name) or ``needs NAME...`` (requirements not installed)."""


def _entry_points(kind: PluginKind) -> list[importlib.metadata.EntryPoint]:
    """Of a group, ordered by name, then distribution: what the file system happens to list first decides nothing."""
    return list(_scan(tuple((place, _changed_ns(place)) for place in sys.path))[kind.name])


def _changed_ns(place: str) -> int:
    try:
        return os.stat(place or ".").st_mtime_ns
    except OSError:
        return 0


@functools.lru_cache(maxsize=1)
def _scan(_path: tuple[tuple[str, int], ...]) -> dict[str, list[importlib.metadata.EntryPoint]]:
    """The entry points of each kind. A scan reads files of every installed distribution, and a starting sheep asks a
    dozen times, so the result is kept until a directory of the import path changes."""
    found = importlib.metadata.entry_points()
    return {
        kind.name: sorted(found.select(group=kind.group), key=lambda entry: (entry.name, _distribution_name(entry)))
        for kind in KINDS.values()
    }


def _distribution_name(entry: importlib.metadata.EntryPoint) -> str:
    return entry.dist.name if entry.dist is not None else "unknown"


def _missing_requirements(distribution: importlib.metadata.Distribution) -> list[str]:
    """Unconditional requirements that are not installed. Those with a marker (extras, platforms) are not judged."""
    missing = []
    for requirement in distribution.requires or ():
        match = re.match(r"[A-Za-z0-9._-]+", requirement)
        if match is None or ";" in requirement:
            continue
        try:
            importlib.metadata.distribution(match[0])
        except importlib.metadata.PackageNotFoundError:
            missing.append(match[0])
    return missing


def list_plugins(kinds: Iterable[str] | None = None) -> list[PluginRow]:
    """All installed plugins, ordered by kind as in ``KINDS``, then by name. Nothing is imported.

    :param kinds: names of kinds, all when ``None``.
    :raises KeyError: no such kind.
    """
    rows = []
    for kind in KINDS.values() if kinds is None else [KINDS[name] for name in kinds]:
        entries = _entry_points(kind)
        names = [entry.name for entry in entries]
        for entry in entries:
            state = "ok"
            if names.count(entry.name) > 1:
                state = "ambiguous"
            elif entry.dist is not None and (missing := _missing_requirements(entry.dist)):
                state = "needs " + " ".join(missing)
            version = entry.dist.version if entry.dist is not None else ""
            rows.append(PluginRow(kind.name, entry.name, _distribution_name(entry), version, state))
    return rows


def plugin_names(kind: str) -> list[str]:
    """The sorted names of the installed plugins of a kind. Nothing is imported."""
    return sorted({entry.name for entry in _entry_points(KINDS[kind])})


def plugin_packages() -> set[str]:
    """The import packages of all installed plugins. Nothing is imported."""
    return {entry.module.partition(".")[0] for kind in KINDS.values() for entry in _entry_points(kind)}


def plugin_files(name: str) -> dict[str, Traversable]:
    """What plugins of that name bring for users to have, such as alert rules: ``files/`` of their packages, by name.

    :raises PluginMissing: no plugin is called so.
    """
    entries = [entry for kind in KINDS.values() for entry in _entry_points(kind)]
    chosen = dict.fromkeys(entry.module.partition(".")[0] for entry in entries if entry.name == name)
    if not chosen:
        names = ", ".join(sorted({entry.name for entry in entries}))
        raise errors.PluginMissing(f"no plugin {name!r} (installed: {names})")
    places = [importlib.resources.files(package) / "files" for package in chosen]
    return {file.name: file for place in places if place.is_dir() for file in place.iterdir() if file.is_file()}


def package_for(kind: str, name: str) -> str:
    """The distribution that offers this plugin if it follows the naming rule ``sheepdog-<kind>-<name>``."""
    return _DISTRIBUTIONS.get((kind, name), f"sheepdog-{kind}-{name}")


def _find(kind: PluginKind, name: str) -> importlib.metadata.EntryPoint:
    entries = _entry_points(kind)
    chosen = [entry for entry in entries if entry.name == name]
    if len(chosen) > 1:
        owners = " and ".join(_distribution_name(entry) for entry in chosen)
        raise errors.PluginAmbiguous(
            f"{kind.name} plugin {name!r} is claimed by {owners}; uninstall all but one of them (pip uninstall)"
        )
    if chosen:
        return chosen[0]

    import difflib

    names = sorted({entry.name for entry in entries})
    message = f"no {kind.name} plugin {name!r} (installed: {', '.join(names) or 'none'})"
    near = difflib.get_close_matches(name, names, n=1)
    advice = f"did you mean {near[0]!r}? Otherwise" if near else "try"
    raise errors.PluginMissing(f"{message}; {advice}: pip install {package_for(kind.name, name)}")


def _import(kind: PluginKind, entry: importlib.metadata.EntryPoint) -> types.ModuleType:
    """The module that the entry point names, imported by stevedore.

    :raises PluginBroken: the import failed.
    """
    from stevedore.driver import DriverManager

    class Chosen(DriverManager[Any]):  # Any: stevedore's type of an extension object, which we do not use
        def list_entry_points(self) -> list[importlib.metadata.EntryPoint]:
            return [entry]

    def failed(_manager: object, _entry: object, error: BaseException) -> None:
        raise errors.PluginBroken(_why_broken(kind, entry, error)) from error

    try:
        manager = Chosen(
            namespace=kind.group, name=entry.name, on_load_failure_callback=failed, on_missing_entrypoints_callback=None
        )
    except AssertionError as error:  # stevedore passes these through
        raise errors.PluginBroken(_why_broken(kind, entry, error)) from error
    module: Any = manager.extensions[0].plugin  # Any: stevedore calls it a type, our entry points name modules
    if not isinstance(module, types.ModuleType):
        raise errors.PluginIncompatible(
            f"the entry point {entry.value!r} of {_distribution_name(entry)} is not a module"
        )
    return module


def _why_broken(kind: PluginKind, entry: importlib.metadata.EntryPoint, error: BaseException) -> str:
    owner = _distribution_name(entry)
    what = f"{kind.name} plugin {entry.name!r} of {owner} cannot be imported"
    if isinstance(error, ModuleNotFoundError) and error.name:
        library = error.name.partition(".")[0]
        own = entry.value.partition(":")[0].partition(".")[0]
        if library == own:
            return f"{what}: its module {error.name!r} is missing; try: pip install --force-reinstall {owner}"
        return f"{what}: the library {library!r} is missing; try: pip install --force-reinstall {owner}"
    return f"{what}: {type(error).__name__}: {error}"


@dataclass(slots=True)
class PluginHost:
    """The plugins of one process (or of one test)."""

    _pluggy: pluggy.PluginManager | None = None
    _loaded: dict[tuple[str, str], types.ModuleType] = field(default_factory=dict)

    @property
    def manager(self) -> pluggy.PluginManager:
        """pluggy's manager with our specifications, made when first used."""
        if self._pluggy is None:
            import pluggy

            from sheepdog.contracts import hookspecs

            self._pluggy = pluggy.PluginManager(hookspecs.PROJECT)
            self._pluggy.add_hookspecs(hookspecs)
        return self._pluggy

    def load(self, kind: str, name: str) -> types.ModuleType:
        """The plugin's module, imported, registered and found to fit. Asking again gives the same module.

        :param kind: a key of ``KINDS``.
        :raises PluginMissing: nothing of that name is installed.
        :raises PluginAmbiguous: two distributions offer it; neither was imported.
        :raises PluginBroken: its import fails.
        :raises PluginIncompatible: it was written for another API, or its hooks do not fit ours.
        """
        if (kind, name) not in self._loaded:
            kind_of = KINDS[kind]
            entry = _find(kind_of, name)
            module = _import(kind_of, entry)
            self.register(kind, module, f"{kind} plugin {name!r} of {_distribution_name(entry)}")
            self._loaded[kind, name] = module
        return self._loaded[kind, name]

    def register(self, kind: str, module: types.ModuleType, title: str) -> None:
        """``module`` is a plugin of ``kind`` and fits. Registering the same module again changes nothing.

        :param title: what error messages call it.
        :raises PluginIncompatible: as ``load``; the module is not registered.
        """
        _check_api(module, title)
        if self.manager.is_registered(module):
            self._check_hook(kind, module, title)
            return
        import pluggy

        try:
            self.manager.register(module)
            self.manager.check_pending()
            self._check_hook(kind, module, title)
        except pluggy.PluginValidationError as error:
            self._forget(module)
            reason = " ".join(str(error).split())
            raise errors.PluginIncompatible(f"{title} does not fit the hook specifications: {reason}") from error
        except errors.PluginIncompatible:
            self._forget(module)
            raise

    def _forget(self, module: types.ModuleType) -> None:
        if self.manager.is_registered(module):  # pluggy undoes some failures itself
            self.manager.unregister(module)

    def _check_hook(self, kind: str, module: types.ModuleType, title: str) -> None:
        hook = KINDS[kind].hook
        callers = {caller.name for caller in self.manager.get_hookcallers(module) or ()}
        if hook is not None and hook not in callers:
            raise errors.PluginIncompatible(
                f"{title} does not implement {hook}; is it marked with sheepdog.api.hookimpl?"
            )
        if not callers:
            raise errors.PluginIncompatible(f"{title} implements no hook; is it marked with sheepdog.api.hookimpl?")

    def caller(self, kind: str, name: str) -> Callable[..., list[Any]]:  # Any: what the hook returns
        """Calls the maker hook of one plugin. Errors as ``load``."""
        module = self.load(kind, name)
        hook = KINDS[kind].hook
        assert hook is not None, kind

        def call(**arguments: object) -> list[Any]:
            others = [plugin for plugin in self.manager.get_plugins() if plugin is not module]
            return list(self.manager.subset_hook_caller(hook, remove_plugins=others)(**arguments))

        return call

    def make(self, kind: str, name: str, expected: type[T], **arguments: object) -> T:
        """What the maker hook of one plugin returns.

        :raises PluginIncompatible: it is not what the contract says; otherwise as ``load``.
        """
        made = self.caller(kind, name)(**arguments)
        if len(made) != 1 or not isinstance(made[0], expected):  # pluggy drops a result of None
            found = type(made[0]).__name__ if made else "nothing"
            raise errors.PluginIncompatible(f"{kind} plugin {name!r} made {found} instead of a {expected.__name__}")
        result: T = made[0]
        return result

    def arguments(self, kind: str, name: str) -> tuple[str, ...]:
        """Those of its specification that the maker hook of one plugin takes. Errors as ``load``."""
        module = self.load(kind, name)
        hook = KINDS[kind].hook
        assert hook is not None, kind
        implementations = getattr(self.manager.hook, hook).get_hookimpls()
        return next(tuple(found.argnames) for found in implementations if found.plugin is module)

    def load_observers(self, names: Sequence[str] | None = None) -> Announcer:
        """Every installed observer (or the named ones) hears what is announced through the result.

        An observer that cannot be loaded is logged and left out when it was not asked for by name.
        """
        from sheepdog.contracts import hookspecs

        wanted = names if names is not None else [entry.name for entry in _entry_points(KINDS["observer"])]
        modules = []
        for name in wanted:
            try:
                modules.append(self.load("observer", name))
            except errors.PluginError as error:
                if names is not None:
                    raise
                logger.warning("skipped an observer: %s", error)
        registered = self.manager.get_plugins()
        return Announcer(
            {
                hook: [
                    # one caller per observer: pluggy would end the round at the first one that raises
                    self.manager.subset_hook_caller(hook, remove_plugins=registered - {module})
                    for module in dict.fromkeys(modules)
                ]
                for hook in hookspecs.ANNOUNCEMENTS
            }
        )


def _check_api(module: types.ModuleType, title: str) -> None:
    from sheepdog.api import API_VERSION

    wanted = getattr(module, "SHEEPDOG_API", None)
    if not (isinstance(wanted, tuple) and len(wanted) == 2 and all(type(number) is int for number in wanted)):
        raise errors.PluginIncompatible(
            f"{title} does not state SHEEPDOG_API = (major, minor), for example {API_VERSION}"
        )
    major, minor = wanted
    if major != API_VERSION[0] or minor > API_VERSION[1]:
        ours = ".".join(map(str, API_VERSION))
        raise errors.PluginIncompatible(
            f"{title} was written for plugin API {major}.{minor}, this is {ours}; install a compatible release"
        )


class Announcer:
    """Tells observers what happened. Never raises: what an observer raises is logged and the others still hear."""

    def __init__(self, callers: Mapping[str, Sequence[Callable[..., object]]] | None = None) -> None:
        self._callers = callers or {}

    def _announce(self, hook: str, **arguments: object) -> None:
        for call in self._callers.get(hook, ()):
            try:
                call(**arguments)
            except Exception:
                logger.exception("an observer of %s failed", hook)

    def started(self, node: Node, epoch: int) -> None:
        """See ``sheepdog_started``."""
        self._announce("sheepdog_started", node=node, epoch=epoch)

    def stopped(self, node: Node) -> None:
        """See ``sheepdog_stopped``."""
        self._announce("sheepdog_stopped", node=node)

    def epoch_changed(self, epoch: int, nodes: tuple[Node, ...]) -> None:
        """See ``sheepdog_epoch_changed``."""
        self._announce("sheepdog_epoch_changed", epoch=epoch, nodes=nodes)

    def recovery_progressed(self, epoch: int, done: int, total: int) -> None:
        """See ``sheepdog_recovery_progressed``."""
        self._announce("sheepdog_recovery_progressed", epoch=epoch, done=done, total=total)

    def object_corrupt(self, oid: int, index: int, reason: str) -> None:
        """See ``sheepdog_object_corrupt``."""
        self._announce("sheepdog_object_corrupt", oid=oid, index=index, reason=reason)


_host = PluginHost()


def require(kind: str, name: str) -> None:
    """Exactly one plugin of that name is installed. Nothing is imported.

    :raises PluginMissing: none is.
    :raises PluginAmbiguous: two distributions offer it.
    """
    _find(KINDS[kind], name)


def load(kind: str, name: str) -> types.ModuleType:
    """``PluginHost.load`` of this process."""
    return _host.load(kind, name)


def load_command(name: str) -> types.ModuleType:
    """The module of a command plugin. It has no hooks: dog reads its declarations. Errors as ``load``."""
    kind = KINDS["command"]
    entry = _find(kind, name)
    module = _import(kind, entry)
    _check_api(module, f"command plugin {name!r} of {_distribution_name(entry)}")
    return module


def load_observers(names: Sequence[str] | None = None) -> Announcer:
    """``PluginHost.load_observers`` of this process."""
    return _host.load_observers(names)


def split_spec(spec: str) -> tuple[str, str]:
    """``name[:options]`` in two; the options may contain further colons."""
    name, _, options = spec.partition(":")
    return name, options


def make_cluster_driver(spec: str, directory: str) -> ClusterDriver:
    """The driver that ``sheep -c name[:options]`` asks for. Errors as ``load``, and ``ConfigError`` for bad options.

    :param directory: the base directory of the sheep.
    """
    from sheepdog.contracts.cluster import ClusterDriver

    name, options = split_spec(spec)
    # mypy wants a concrete class for type[T]; an abstract one is exactly what is meant here
    arguments = {"options": options, "directory": directory}
    return _host.make("cluster", name, ClusterDriver, **arguments)  # type: ignore[type-abstract]  # see above


def make_object_store(name: str, options: StoreOptions) -> ObjectStore:
    """An open store of the layout ``name``. Errors as ``load``, and ``StoreError`` when no disk is usable."""
    from sheepdog.contracts.store import ObjectStore

    return _host.make("store", name, ObjectStore, options=options)  # type: ignore[type-abstract]  # a contract


def read_stopped_disk(path: str) -> StoppedDisk | None:
    """What the first store plugin that recognises the disk of a stopped node has on it."""
    for entry in _entry_points(KINDS["store"]):
        try:
            _host.load("store", entry.name)
        except errors.PluginError as error:
            logger.warning("skipped a store: %s", error)
    found: list[StoppedDisk] = _host.manager.hook.sheepdog_stopped_disk(path=path)
    return found[0] if found else None


def make_redundancy(name: str) -> RedundancyFactory:
    """The maker of schemes called ``name``. Errors as ``load``."""
    from sheepdog.contracts.redundancy import RedundancyFactory

    return _host.make("redundancy", name, RedundancyFactory)  # type: ignore[type-abstract]  # a contract


def make_redundancies(names: Sequence[str] | None = None) -> tuple[RedundancyFactory, ...]:
    """Factories for the named plugins, or for every installed one: which is needed is known only per volume.

    Without names a plugin other than ``copies`` that cannot be loaded is logged and left out; volumes that use it are
    then refused one by one instead of keeping the whole sheep from starting.
    """
    if names is not None:
        return tuple(make_redundancy(name) for name in names)
    return tuple(installed_redundancies().values())


def installed_redundancies() -> dict[str, RedundancyFactory]:
    """The factories of ``make_redundancies`` without names, by the names of their plugins."""
    factories = {}
    for name in plugin_names("redundancy"):
        try:
            factories[name] = make_redundancy(name)
        except errors.PluginError as error:
            if name == "copies":
                raise
            logger.warning("skipped a redundancy scheme: %s", error)
    return factories


def installed_modules() -> dict[str, Callable[[ModuleContext], object]]:
    """The hook of each installed module, by name. One that cannot be imported is logged and left out."""

    def start(caller: Callable[..., list[object]], context: ModuleContext) -> object:
        return next(iter(caller(context=context)), None)

    hooks: dict[str, Callable[[ModuleContext], object]] = {}
    for name in plugin_names("module"):
        try:
            hooks[name] = functools.partial(start, _host.caller("module", name))
        except errors.PluginError as error:
            logger.warning("skipped a module: %s", error)
    return hooks


def make_transport(spec: str = "tcp") -> Transport:
    """A transport, made inside the event loop that will use it. Errors as ``load``, and ``ConfigError``: bad options.

    :param spec: ``name`` or ``name:options``.
    """
    from sheepdog.contracts.transport import Transport

    name, options = split_spec(spec)
    if options and "options" not in _host.arguments("transport", name):
        raise errors.ConfigError(f"the transport {name} takes no options, but got {options!r}")
    return _host.make("transport", name, Transport, options=options)  # type: ignore[type-abstract]  # a contract


def make_front_end(name: str, options: str) -> FrontEnd:
    """A front end that does not listen yet. Errors as ``load``, and ``ConfigError`` for bad options."""
    from sheepdog.contracts.frontend import FrontEnd

    return _host.make("frontend", name, FrontEnd, options=options)  # type: ignore[type-abstract]  # a contract
