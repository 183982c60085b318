"""Schemathesis generates requests from the OpenAPI document, and compares the answers of real sheep with it."""

import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.conformance, pytest.mark.timeout(1200)]

# A valid request can still be refused for what a schema cannot say, such as a size below the present one.
EXCLUDED_CHECKS = "positive_data_acceptance"


def test_answers_match_the_document(site, tmp_path):
    """No request causes a server error, an undocumented answer, or gets by without a token or with invalid data."""
    program = Path(sys.executable).with_name("schemathesis")
    if not program.exists():
        missing_service("no schemathesis here (./check --tox -e conformance)")
    token = site.token("judge.0")
    call = site.caller(token=token)
    call("POST", "/volumes", {"name": "0", "size_bytes": 1 << 20})  # names that the generator tries first
    call("POST", "/snapshots", {"volumes": ["0"], "tag": "a"})

    done = subprocess.run(
        [
            program, "run", f"https://127.0.0.1:{site.port(0)}/v1/openapi.json", "--tls-verify", site.ca,
            "--header", f"Authorization: Bearer {token}", "--seed", "1", "--max-examples", "15",
            "--checks", "all", "--exclude-checks", EXCLUDED_CHECKS, "--request-timeout", "120",
            "--suppress-health-check", "all", "--no-color",
            "--exclude-operation-id", "revoke_token",  # it would revoke its own
            "--exclude-operation-id", "schedule_command",  # the sheep would run what it generates
        ],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip

    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]
    assert call("GET", "/health")[1]["serving"]
