"""What the help texts of ``sheep`` and ``dog`` share. It imports almost nothing, so that both start fast."""

import os

WIDTH = 80
SUMMARIES = os.path.join(os.path.dirname(__file__), "dog", "summaries.txt")


def summaries() -> dict[str, str]:
    """The summary of each of our commands of ``dog``, by its words, as tools/manpages.py has written them."""
    with open(SUMMARIES, encoding="utf-8") as file:
        return dict(line.rstrip("\n").split("\t") for line in file)


def fill(words: list[str], first: str, indent: str, end: str = "") -> str:
    """The words in lines that fit the width of the help. No word is split.

    :param first: what the first line begins with; the others begin with ``indent``.
    :param end: what each line but the last ends with.
    """
    lines = [first + "".join(words[:1])]
    for at, word in enumerate(words[1:], 2):
        if len(lines[-1]) + 1 + len(word) + len(end) * (at < len(words)) <= WIDTH:
            lines[-1] += f" {word}"
        else:
            lines.append(indent + word)
    return f"{end}\n".join(lines)
