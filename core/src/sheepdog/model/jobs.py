"""Long work in the cluster: its states, its stored record, and what health says about it (docs/jobs.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

WAITING, RUNNING, DONE, FAILED, CANCELLED = "waiting", "running", "done", "failed", "cancelled"
STUCK = "stuck"  # only in health reports: it has been waiting for ``STUCK_S``
STUCK_S = 600.0
NAMES_BYTES_MAX = 4096  # of the volumes of a program's job, which are a part of each health report
PROGRAM = "program"  # the kind of the jobs that external programs report
OF_A_NODE = ("recovery-", "freeing-")  # the id prefixes of work that a node only reports
BY_OPERATOR = "an operator has cancelled it"
POSTPONED = f"{BY_OPERATOR}; it continues in a day, or with 'dog cluster jobs --resume'"
DELETED = "the volume was deleted"
REPLACED = "another move has replaced it"
NOT_DUE = "it is not due yet"
TROUBLES_MAX = 3  # the most troubled jobs that health names


class Outcome(NamedTuple):
    """How a job has ended."""

    state: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class JobRecord:
    """A row of the table ``job``.

    :param target: the id of its volume, or the address of its node; empty for the whole cluster.
    :param began: seconds since 1970, as ``ended`` is.
    :param goal: a short text from which its kind can tell later whether it has succeeded. It may be empty.
    """

    kind: str = ""
    what: str = ""
    target: str = ""
    who: str = ""
    began: float = 0.0
    state: str = RUNNING
    reason: str = ""
    ended: float = 0.0
    goal: str = ""

    @property
    def finished(self) -> bool:
        return self.state not in (WAITING, RUNNING)


def job_findings(answers: Iterable[Mapping[str, Any]]) -> Iterator[tuple[bool, str, str]]:  # Any: as HEALTH says
    """For jobs that have failed or are stuck: whether the cluster still needs the work, the finding and the advice."""
    troubles = {one[0]: one[1:5] for health in answers for one in health.get("job_troubles", ())}
    for number, (what, state, reason, needed) in sorted(troubles.items(), key=lambda one: not one[1][3])[:TROUBLES_MAX]:
        finding = f"the job '{what}' {'is stuck' if state == STUCK else 'has failed'}: {reason}"
        if state == STUCK:
            yield True, finding, "it continues when the cause is gone"
        elif needed:
            yield True, finding, "the cluster retries it; the log of its node has details"
        else:
            yield False, finding, f"'dog cluster jobs --cancel {number}' dismisses this"


def reported_names(volumes: Iterable[str]) -> list[str]:
    """As many of the names as fit into a program's report, in a form that CBOR can carry."""
    names, room = [], NAMES_BYTES_MAX
    for volume in volumes:
        name = volume.encode(errors="backslashreplace")
        if (room := room - len(name) - 1) < 0:
            break
        names.append(name.decode())
    return names
