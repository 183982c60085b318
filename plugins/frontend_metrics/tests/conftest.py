"""Prometheus's own tools, and what they say of a scrape."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from sheepdog.testing.processes.server import missing_service
from sheepdog_frontend_metrics import __file__ as package

FILES = Path(package).parent / "files"
STEPS = 30  # scrapes of 15 s: longer than any rule waits


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def promtool():
    """Its path. Without it the test is skipped, or fails where CI is set."""
    path = shutil.which("promtool")
    if path is None:
        missing_service("promtool is not installed (Debian: prometheus)")
    return path


@pytest.fixture
def firing(promtool, tmp_path):
    """``firing(pages)``: the alerts that fire after some minutes in which the sheep gave these pages, by instance.

    A page that is ``None`` is that of a sheep that could not be scraped any more.
    """

    def evaluate(pages):
        series = []
        for instance, page in pages.items():
            own = f'job="sheepdog",instance="{instance}"'
            series.append((f"up{{{own}}}", 0 if page is None else 1))
            for family in text_string_to_metric_families(page or ""):
                for sample in family.samples:
                    labels = "".join(f",{name}={json.dumps(value)}" for name, value in sample.labels.items())
                    series.append((f"{sample.name}{{{own}{labels}}}", sample.value))
        names = [line.split()[-1] for line in (FILES / "alerts.yml").read_text().splitlines() if "- alert:" in line]
        document = {
            "rule_files": [str(FILES / "alerts.yml")],
            "evaluation_interval": "15s",
            "tests": [
                {
                    "interval": "15s",
                    "input_series": [{"series": name, "values": f"{value:f}x{STEPS}"} for name, value in series],
                    "promql_expr_test": [
                        {
                            "expr": f'group(ALERTS{{alertname="{name}",alertstate="firing"}})',
                            "eval_time": f"{STEPS * 15}s",
                            "exp_samples": [],  # so it is told where something fires
                        }
                        for name in names
                    ],
                }
            ],
        }
        path = tmp_path / "tests.yml"
        path.write_text(json.dumps(document))  # JSON is YAML
        done = subprocess.run([promtool, "test", "rules", path], capture_output=True, text=True, check=False)
        told = done.stdout + done.stderr
        assert "group(ALERTS" in told or "SUCCESS" in told, told
        return {name for name in names if f'alertname="{name}"' in told or f'alertname=\\"{name}\\"' in told}

    return evaluate
