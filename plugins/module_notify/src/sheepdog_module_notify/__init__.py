"""Tells the operator by mail, webhook or chat when the cluster's health gets worse, and when it is well again."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext
from sheepdog_module_notify.handlers import Handlers
from sheepdog_module_notify.targets import Targets
from sheepdog_module_notify.watch import Watch

SHEEPDOG_API = (1, 5)


@hookimpl
def sheepdog_module(context: ModuleContext) -> Watch:
    targets = Targets(context)
    watch = Watch(context, targets)
    Handlers(context, targets, watch)
    return watch
