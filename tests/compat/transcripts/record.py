"""Records the transcript of a release. See ``tests/compat/README.md``."""

import json
import sys
from pathlib import Path

from tests import forking

import sheepdog
import sheepdog_cli
import sheepdog_frontend_rest
from sheepdog_cli.dog.commands import all_commands
from sheepdog_frontend_rest.access import DOCUMENT_PATH
from sheepdog_frontend_rest.application import build

from .patterns import pattern_of
from .stage import Step, stage

HERE = Path(__file__).parent


def commands():
    """The options of each command that can be run, by its words."""
    return {
        word.title: sorted(f"{one.letter} {one.name}".strip() for one in command.accepted())
        for command in all_commands()
        for word in command.walk()
        if word.function is not None
    }


def routes():
    """The method and path of each REST route."""
    paths = build().openapi()["paths"]
    return sorted([f"GET {DOCUMENT_PATH}", *(f"{method.upper()} {path}" for path in paths for method in paths[path])])


def main():
    for package in (sheepdog, sheepdog_cli, sheepdog_frontend_rest):
        if Path(package.__file__).is_relative_to(HERE.parents[2]):
            sys.exit(f"{package.__name__} comes from this checkout; put the sources of a release on PYTHONPATH")
    forking.install()
    steps = []
    with stage() as running:
        for line in (HERE / "steps.txt").read_text().splitlines():
            if line and not line.startswith("#"):
                step = Step.parse(line)
                code, out, err = running.run(step, lambda outcome: outcome.code in (0, 200))
                print(f"{code:3} {line}\n{str(out)[:300]}{err[:300]}".rstrip())
                out = {} if step.request.endswith(DOCUMENT_PATH) else out  # ``routes`` has what it promises
                patterns = {"out": pattern_of(out, step.mode), "err": pattern_of(err, step.mode)}
                steps.append({"step": line, "code": code, **patterns})
    rows = ",\n".join(map(json.dumps, steps))  # one line for each step
    head = f'"commands": {json.dumps(commands())},\n"routes": {json.dumps(routes())}'
    (HERE / f"{sheepdog.__version__}.json").write_text(f'{{\n{head},\n"steps": [\n{rows}\n]}}\n')


if __name__ == "__main__":
    main()
