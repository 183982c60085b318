"""Turns the output of a step into a pattern, and compares later outputs with it.

A later release may add lines, words at the end of a line, keys and list items. It may not drop or change any.
"""

import json
import re
from contextlib import suppress

EXACT, WORDS, SHAPE = "=", "~", "?"
TEXT, NUMBER, FLAG, ANY, EACH = "<text>", "<number>", "<flag>", "<any>", "<each>"

_CHANGING = {
    r"\b\w{3} \w{3} +\d+ \d\d:\d\d:\d\d \d{4}|\b\d{4}-\d\d-\d\d([ T]\d\d:\d\d(:\d\d)?Z?)?|\b\d\d:\d\d:\d\d": "<time>",
    r"\b\d{8}T\d{6}\w*(-\w+)?|\b[12]\d{9}(\.\d+)?\b": "<time>",
    r"\b[0-9a-f]{22,}\b|(?<=backup\.)[0-9a-f]{16}\b": "<id>",
    r"127\.0\.0\.1:\d+": "<address>",
}
_NUMBER = re.compile(r"\b\d+(\.\d+)*( [KMGTP]?B\b)?")


def steady(text, mode):
    """The text without what differs from run to run."""
    for changing, mark in _CHANGING.items():
        text = re.sub(changing, mark, text)
    return text if mode == EXACT else _NUMBER.sub("#", text)


def parse(text):
    """A JSON object or list, or else the text itself."""
    with suppress(ValueError):
        if text.lstrip().startswith(("{", "[")):
            return json.loads(text)
    return text


def pattern_of(output, mode):
    """Of a text its lines, and of JSON a document with placeholders."""
    if not isinstance(output, str):
        return {"json": _of_json(output, mode)}
    return {"lines": [] if mode == SHAPE else _lines(output, mode)}


def _lines(text, mode):
    return [" ".join(line.split()) for line in steady(text, mode).splitlines() if line.strip()]


def _of_json(value, mode):
    if isinstance(value, dict):
        return {steady(key, EXACT): _of_json(one, mode) for key, one in value.items()}
    if isinstance(value, list):
        items = [_of_json(one, mode) for one in value]
        return items if mode != SHAPE or not items else [EACH, _common(items)]
    if value is None:
        return ANY if mode == SHAPE else None
    if isinstance(value, bool):
        return FLAG if mode == SHAPE else value
    if isinstance(value, str):
        return TEXT if mode == SHAPE else steady(value, mode)
    return value if mode == EXACT and value < 1e9 else NUMBER


def _common(patterns):
    """The shape that all items of a list have."""
    first = patterns[0]
    if all(isinstance(one, dict) for one in patterns):
        return {key: _common([one[key] for one in patterns]) for key in first if all(key in one for one in patterns)}
    return first if all(one == first for one in patterns) else ANY


def difference(pattern, output, mode):
    """What the output lacks of the pattern; empty if nothing."""
    if "json" in pattern:
        return _lacking(pattern["json"], output, mode, "$")
    if pattern["lines"] and not isinstance(output, str):
        return "it is JSON"
    lines = iter(_lines(output, mode) if pattern["lines"] else ())
    for wanted in pattern["lines"]:
        if not any(_extends(line, wanted) for line in lines):
            return f"the line {wanted!r} is missing"
    return ""


def _extends(line, wanted):
    """Whether the line only has more words at its end, or more items in a list with commas."""
    if wanted.count(", ") < 2:
        return f"{line} ".startswith(f"{wanted} ")
    words = iter(line.replace(",", "").split())
    return all(word in words for word in wanted.replace(",", "").split())


def _lacking_key(key, pattern, document, mode, path):
    """Several keys may have the same steady form, such as the addresses of nodes. One of them must fit."""
    faults = [_lacking(pattern, one, mode, path) for name, one in document.items() if steady(name, EXACT) == key]
    return min(faults, key=len, default=f"{path} is missing")


def _lacking(pattern, value, mode, path):
    if pattern == ANY or (mode == SHAPE and value is None and path != "$"):
        return ""
    if isinstance(pattern, dict) and isinstance(value, dict):
        faults = (_lacking_key(key, one, value, mode, f"{path}.{key}") for key, one in pattern.items())
    elif isinstance(pattern, list) and isinstance(value, list) and pattern[:1] == [EACH]:
        faults = (_lacking(pattern[1], one, mode, f"{path}[]") for one in value)
    elif isinstance(pattern, list) and isinstance(value, list):
        unmatched = (one for one in pattern if all(_lacking(one, item, mode, path) for item in value))
        faults = (f"{path} lacks {one}" for one in unmatched)
    else:
        return "" if _of_json(value, mode) == pattern else f"{path} is {value!r:.80}, not {pattern!r:.80}"
    return next(filter(None, faults), "")
