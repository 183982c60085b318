"""A test for a rare branch or a race asserts that it has reached it, so a change of timing cannot make it pointless."""

import inspect
from contextlib import contextmanager

import pytest


@contextmanager
def reaching(owner, name, when=None, *, returns=None):
    """The block must call that method of a class. Yields the list of the calls that count.

    :param when: a call counts only if this accepts its positional arguments, before the method runs.
    :param returns: a call counts only if this accepts its result.
    """
    method, calls = getattr(owner, name), []

    def note(arguments, result):
        if returns(result):
            calls.append(arguments)
        return result

    async def note_later(arguments, coroutine):
        return note(arguments, await coroutine)

    def spy(*arguments, **options):
        if when is not None and not when(*arguments):
            return method(*arguments, **options)
        if returns is None:
            calls.append(arguments)
            return method(*arguments, **options)
        result = method(*arguments, **options)
        return (note_later if inspect.iscoroutine(result) else note)(arguments, result)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, spy)
        yield calls
    assert calls, f"the test has not reached the branch of {owner.__name__}.{name} that it exists for"


def until(reached, first, count=10):
    """The seeds from ``first`` on, until one of them has reached the branch."""
    for seed in range(first, first + count):
        yield seed
        if reached:
            return
