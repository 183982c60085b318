"""Answers the management commands of the module. No answer and no error has any part of an address."""

from __future__ import annotations

import re
from itertools import count

import anyio

from sheepdog.api import InvalidParameters, RequestError
from sheepdog.modules import Answer, ModuleContext, Result
from sheepdog_module_notify import wire
from sheepdog_module_notify.conditions import sample_of
from sheepdog_module_notify.decisions import FACT, Told
from sheepdog_module_notify.delivery import deliver
from sheepdog_module_notify.messages import as_a_test
from sheepdog_module_notify.targets import Target, Targets
from sheepdog_module_notify.watch import Watch

TARGETS_MAX = 8  # each message takes a process for each


class Handlers:
    """The handlers of one node."""

    def __init__(self, context: ModuleContext, targets: Targets, watch: Watch) -> None:
        self._context = context
        self._targets = targets
        self._watch = watch
        context.add_command(wire.AddTarget, self._add)
        context.add_command(wire.ListTargets, self._list)
        context.add_command(wire.RemoveTarget, self._remove)
        context.add_command(wire.TryTargets, self._try)

    async def _add(self, command: wire.AddTarget) -> Answer:
        context, targets = self._context, self._targets
        url, name = wire.checked_url(command.url), command.name and wire.checked_name(command.name)
        after_s = wire.checked_delay(command.after_s)
        service = await _service_of(url)
        if lacking := [node for node, report in (await context.member.reports()).items() if FACT not in report]:
            why = f"{lacking[0]} lacks the module notify; install sheepdog-module-notify there"
            raise RequestError(why, result=Result.NO_SUPPORT)
        # The hosts that have left a healthy cluster before are no news.
        sample = sample_of(await context.overview.look())
        told = Told(keys=tuple(sorted(one.key for one in sample.conditions)) if sample.healthy else ())
        target = Target(f"{context.services.random.getrandbits(64):016x}", service, after_s, told)
        async with context.lock():
            name = self._free_name(url, name, service)
            key = name.encode()
            await context.tables.change([targets.urls.change(key, url), targets.rows.change(key, target)])
        return {"name": name, "service": service}

    def _free_name(self, url: str, wanted: str, service: str) -> str:
        """:raises RequestError: the target cannot be added."""
        known = self._targets.all()
        for name in known:
            if name == wanted or self._targets.url(name) == url:
                why = f"the target {name} has that {'name' if name == wanted else 'address'} already"
                raise RequestError(f"{why}; 'dog notify remove {name}' removes it", result=Result.OID_EXIST)
        if len(known) >= TARGETS_MAX:
            raise InvalidParameters(f"a cluster has at most {TARGETS_MAX} targets; remove one first")
        stem = "-".join(re.findall("[a-z0-9]+", service.lower()))[: wire.NAME_CHARACTERS_MAX - 2] or "target"
        names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
        return wanted or next(name for name in names if name not in known)

    def _existing(self, text: str) -> str:
        name, known = wire.checked_name(text), self._targets.all()
        if name not in known:
            there = f"the targets are {', '.join(known)}" if known else "the cluster has none"
            raise RequestError(f"there is no target {name}; {there}", result=Result.NO_OBJ)
        return name

    async def _list(self, command: wire.ListTargets) -> Answer:
        rows = []
        for name, target in self._targets.all().items():
            told = self._watch.told(target)
            last = {"sent": told.sent or None, "failure": told.failure}
            rows.append({"name": name, "service": target.service, "after": target.after_s, **last})
        return {"targets": rows, "sender": self._watch.sender}

    async def _remove(self, command: wire.RemoveTarget) -> Answer:
        targets = self._targets
        async with self._context.lock():
            key = self._existing(command.name).encode()
            changes = [targets.urls.change(key, None), targets.rows.change(key, None)]
            if len(targets.all()) == 1:
                changes += [targets.stops.change(node, None) for node in targets.stops.rows]
            await self._context.tables.change(changes)
        return {}

    async def _try(self, command: wire.TryTargets) -> Answer:
        names = [self._existing(command.name)] if command.name else list(self._targets.all())
        if not names:
            raise RequestError("the cluster has no target; 'dog notify add' adds one", result=Result.NO_OBJ)
        me = self._context.state.me.id
        message = as_a_test(me.text, self._context.member.row_of(me).hostname)
        failures = dict.fromkeys(names, "")

        async def send(name: str) -> None:
            failures[name] = (await deliver(self._targets.url(name), message)).failure

        async with anyio.create_task_group() as tasks:
            for name in names:
                tasks.start_soon(send, name)
        return {"failures": failures}


async def _service_of(url: str) -> str:
    """:raises RequestError: the address is invalid, or cannot be checked."""
    service, failure = await deliver(url, None)
    if service is None:
        raise RequestError(f"the address cannot be checked: {failure}", result=Result.SYSTEM_ERROR)
    if service:
        return service
    if url.lower().startswith(("http://", "https://")):
        raise InvalidParameters(
            "the address is of no known chat service; for a webhook, write jsons:// in place of https://, "
            "or json:// in place of http://"
        )
    raise InvalidParameters(f"the service is unknown, or its address is incomplete; give one {wire.EXAMPLES}")
