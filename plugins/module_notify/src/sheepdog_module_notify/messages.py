"""The words of a message."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sheepdog.api import ClusterState
from sheepdog_module_notify.conditions import NODE, Condition, down_nodes

TITLE_CHARACTERS_MAX = 120
FINDINGS_MAX = 20
KINDS = {"healthy": "success", "degraded": "warning", "broken": "failure"}


class Message(NamedTuple):
    """``kind`` is one of Apprise's types of notification."""

    title: str
    body: str
    kind: str = "info"


def about_health(state: ClusterState, news: Sequence[Condition], sender: str, missed: str = "") -> Message:
    """The findings as ``dog cluster health`` shows them, under the worst of the news.

    :param missed: the title of an earlier message that has not arrived.
    """
    labels = {one.name: one.label for one in state.members} | {one.name: one.label for one in state.absent}

    def named(text: str) -> str:
        return NODE.sub(lambda found: _name(found[0], labels.get(found[0], "")), text)

    findings = [one for one in state.findings() if one[0] or NODE.match(one[1])]  # notices only about nodes
    lines = [f"The cluster is {state.health}.", ""]
    for _, text, consequences, advice in findings[:FINDINGS_MAX]:
        lines += [f"* {named(text)}", *(f"  - {named(one)}" for one in consequences)]
        lines += [f"  {advice}"] * bool(advice)
    if len(findings) > FINDINGS_MAX:
        lines.append(f"* {len(findings) - FINDINGS_MAX} more, which 'dog cluster health' shows")
    mentioned = {node for one in findings for node in NODE.findall(one[1])}
    for node in down_nodes(state):
        if node not in mentioned:
            # A broken cluster may need that node's data.
            removal = f"; if it is permanently lost: dog node remove --lost {node}" * (state.health != "broken")
            lines += [f"* {named(node)} is down", f"  restart it{removal}"]
    lines += [""] * bool(lines[-1])
    if missed:
        lines.append(f"An earlier message could not be delivered: {missed}")
    lines.append(f"Sent by {named(sender)}.")
    if news:
        title, kind = named(news[0].text), KINDS["broken" if state.health == "broken" else "degraded"]
    else:
        title, kind = f"the cluster is {state.health}" + " again" * (state.health == "healthy"), KINDS[state.health]
    title = _plain(f"Sheepdog: {title}")
    if len(title) > TITLE_CHARACTERS_MAX:
        title = f"{title[: TITLE_CHARACTERS_MAX - 3]}..."
    return Message(title, "\n".join(map(_plain, lines)), kind)


def as_a_test(sender: str, hostname: str) -> Message:
    """What ``dog notify test`` sends."""
    body = f"Messages about the health of the cluster will arrive here.\n\nSent by {_plain(_name(sender, hostname))}."
    return Message("Sheepdog: test message", body)


def _name(node: str, label: str) -> str:
    return node if label in ("", node) else f"{label} ({node})"


def _plain(line: str) -> str:
    """Names of volumes and paths may have line ends, and bytes that are not UTF-8."""
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in line)
