"""The specifications of the hooks that core calls on plugins and observers.

A plugin is a Python module. It declares ``SHEEPDOG_API = (major, minor)`` and marks its functions with ``hookimpl``.
Those functions have the names and arguments that are specified below. An implementation may omit arguments that it does
not need, so a specification can gain an argument without breaking existing plugins.

``sheepdog_<noun>`` creates an object, and core calls it only on the selected plugin. ``sheepdog_<past tense>``
announces an event to every observer (entry point group ``sheepdog.observer``). Core makes announcements on the event
loop, so an observer must return quickly. Its exceptions are logged and otherwise ignored.

The two decorators set the same attributes on a function as pluggy's do. Defining them here keeps the 35 ms import of
pluggy out of ``sheepdog.api``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from sheepdog.contracts.cluster import ClusterDriver
    from sheepdog.contracts.frontend import FrontEnd
    from sheepdog.contracts.modules.context import ModuleContext
    from sheepdog.contracts.redundancy import RedundancyFactory
    from sheepdog.contracts.stopped_disks import StoppedDisk
    from sheepdog.contracts.store import ObjectStore, StoreOptions
    from sheepdog.contracts.transport import Transport
    from sheepdog.model.node import Node

PROJECT = "sheepdog"

F = TypeVar("F", bound=Callable[..., Any])  # Any: hooks differ in their signatures; each specification states its own


def hookimpl(function: F) -> F:
    """Marks ``function`` as the implementation of the hook with the same name."""
    options = dict.fromkeys(("wrapper", "hookwrapper", "optionalhook", "tryfirst", "trylast"), False)
    setattr(function, f"{PROJECT}_impl", {**options, "specname": None})
    return function


def _hookspec(function: F) -> F:
    options = {"firstresult": False, "historic": False, "warn_on_impl": None, "warn_on_impl_args": None}
    setattr(function, f"{PROJECT}_spec", options)
    return function


# ---- factories: called only on the selected plugin


@_hookspec
def sheepdog_cluster_driver(options: str, directory: str) -> ClusterDriver:  # type: ignore[empty-body]  # a specification
    """Returns a cluster driver that has not opened anything yet.

    :param options: the text after ``name:`` of ``sheep -c``, unchanged; empty if there is none.
    :param directory: the absolute base directory of the node. A driver keeps its persistent state in a subdirectory
        with its own name.
    :raises ConfigError: the options are invalid; the message says what to write instead.
    """


@_hookspec
def sheepdog_object_store(options: StoreOptions) -> ObjectStore:  # type: ignore[empty-body]  # a specification
    """Returns an open store on the given disks.

    :raises StoreError: no disk is usable.
    """


@_hookspec
def sheepdog_stopped_disk(path: str) -> StoppedDisk | None:
    """Returns what this store has on the disk of a stopped node, or ``None`` if it has nothing there.

    The hook is optional. ``dog store`` asks every store plugin that has it, and reads object files itself.
    """


@_hookspec
def sheepdog_redundancy() -> RedundancyFactory:  # type: ignore[empty-body]  # a specification has no body
    """Returns a factory of redundancy schemes, without opening anything."""


@_hookspec
def sheepdog_transport(options: str) -> Transport:  # type: ignore[empty-body]  # a specification has no body
    """Returns a transport. Called inside the event loop that will use it.

    :param options: the text after ``name:`` of ``sheep --transport``, unchanged; empty if there is none. A plugin
        without options may omit the parameter.
    :raises ConfigError: the options are invalid.
    """


@_hookspec
def sheepdog_frontend(options: str) -> FrontEnd:  # type: ignore[empty-body]  # a specification has no body
    """Returns a front end that does not listen yet.

    :param options: the operator's text for it, for example the argument of ``sheep --nbd``.
    :raises ConfigError: the options are invalid.
    """


@_hookspec
def sheepdog_module(context: ModuleContext) -> object:
    """Adds the module's tables, jobs, commands and health findings to the node (provisional).

    Every installed module is loaded, inside the event loop and before the node joins. The node keeps the result.
    """


# ---- announcements: called on every observer


@_hookspec
def sheepdog_started(node: Node, epoch: int) -> None:
    """Announces that this node has joined and serves requests. ``epoch`` is 0 in an unformatted cluster."""


@_hookspec
def sheepdog_stopped(node: Node) -> None:
    """Announces that this node no longer serves requests."""


@_hookspec
def sheepdog_epoch_changed(epoch: int, nodes: tuple[Node, ...]) -> None:
    """Announces that ``nodes`` are the members from ``epoch`` on. Requests of older epochs are refused."""


@_hookspec
def sheepdog_recovery_progressed(epoch: int, done: int, total: int) -> None:
    """Announces that this node has recovered ``done`` of ``total`` objects for ``epoch``.

    Recovery is complete when the two are equal.
    """


@_hookspec
def sheepdog_object_corrupt(oid: int, index: int, reason: str) -> None:
    """Announces a corrupt replica or shard. ``index`` is -1 for a replica."""


MAKERS = (
    "sheepdog_cluster_driver",
    "sheepdog_object_store",
    "sheepdog_redundancy",
    "sheepdog_transport",
    "sheepdog_frontend",
    "sheepdog_module",
)
READERS = ("sheepdog_stopped_disk",)  # optional, and called on every plugin that has them
ANNOUNCEMENTS = (
    "sheepdog_started",
    "sheepdog_stopped",
    "sheepdog_epoch_changed",
    "sheepdog_recovery_progressed",
    "sheepdog_object_corrupt",
)
