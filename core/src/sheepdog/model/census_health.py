"""The health findings that follow from a census."""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.model.census import Census, ObjectCounts
from sheepdog.model.plural import plural

DETAILS = "'dog cluster census' lists the volumes"
VOLUMES_STALL = Census(reason="the cluster does not answer requests for its volumes")


def census_findings(census: Census, *, explained: bool) -> Iterator[tuple[int, str, str, str]]:
    """The severity, the keyword, the text and the advice of each finding.

    :param explained: another finding says why shards are missing, and what to do about it.
    """
    counts = census.objects

    def some(word: str, what: str) -> str:
        text = f"{getattr(counts, word)} of {plural(counts.total, 'object')} {what}"
        return f"{text}: {census.affected[word]}" if word in census.affected else text

    if not census.counted or census.silent:
        why = census.reason or f"{', '.join(census.silent)} did not answer the census"
        yield 1, "census", f"the redundancy of the data is unknown: {why}", "ask again in a moment"
    elif counts.unreadable:
        advice = f"start the nodes that are down, or else restore from a backup; {DETAILS}"
        yield 2, "unreadable", some("unreadable", "cannot be read"), advice
    elif (counts.degraded or counts.misplaced) and not explained:
        word, what = ("degraded", "too few") if counts.degraded else ("misplaced", "misplaced")
        advice = f"the cluster rebuilds them automatically; {DETAILS}"
        yield 1, "degraded", some(word, f"with {what} replicas or shards"), advice


def counts_text(counts: ObjectCounts) -> str:
    """Such as ``120 objects, 40 degraded``."""
    parts = {"misplaced": counts.misplaced, "degraded": counts.degraded, "unreadable": counts.unreadable}
    found = [f"{count} {word}" for word, count in parts.items() if count]
    return ", ".join([plural(counts.total, "object"), *(found or ["all complete"])])
