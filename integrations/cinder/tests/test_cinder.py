"""Cinder's real services with the driver, against real sheep: ``./check --tox -e cinder``."""

import ast
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.api import Role
from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
SCENARIOS = [
    node.name
    for node in ast.parse((HERE / "cinder_scenarios.py").read_text()).body
    if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")
]


@pytest.fixture(scope="module")
def cinder(tmp_path_factory):
    """Returns a function that runs a scenario, and gives its traceback and Cinder's errors if it fails."""
    directory = tmp_path_factory.mktemp("cinder")
    with SheepCluster(2, nvme="", copies=2, setup="init") as cluster:
        cluster.format()
        nodes = f"{cluster.address(0)},{cluster.address(1)}"
        command = [
            os.environ.get("SHEEPDOG_CINDER_PYTHON", sys.executable),
            HERE / "cinder_services.py",
            directory,
            nodes,
            cluster.certificate(Role.ADMINISTRATOR),
        ]
        with (
            (directory / "stderr").open("w") as errors,
            subprocess.Popen(
                command,
                env=os.environ | {"PYTHONPATH": str(HERE.parents[2])},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            ) as process,
        ):

            def run(scenario):
                print(scenario, file=process.stdin, flush=True)
                failure = json.loads(process.stdout.readline() or '"the services have ended"')
                log = (directory / "cinder.log").read_text().splitlines() if failure else []
                details = [*(line for line in log if " ERROR " in line)][-30:]
                return failure and "\n".join([failure, *details, (directory / "stderr").read_text()[-3000:]])

            try:
                yield run
            finally:
                process.kill()


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(cinder, scenario):
    """The docstring of each function in cinder_scenarios.py says what it checks."""
    if failure := cinder(scenario):
        pytest.fail(failure, pytrace=False)
