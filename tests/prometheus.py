"""Lets Prometheus' own `promtool` evaluate the project's alerts over scraped metrics."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

RULES = Path(__file__).parents[1] / "deploy" / "alerts.yaml"
SERIES = set(re.findall(r"\bp2pnode_\w+", RULES.read_text()))
EVERY = 5
"""Minutes between two scrapes, and two evaluations."""


def assert_alerts(folder, scrapes, firing, by=("alertname", "instance")):
    """Exactly these alerts fire.

    Args:
        scrapes: for each instance, the metric families of each scrape; None where it did not answer.
        firing: for some minutes, the labels `by` of each alert.
    """
    question = f'group by ({", ".join(by)}) (ALERTS{{alertstate="firing"}})'
    tests = {
        "interval": f"{EVERY}m",
        "input_series": [one for instance, of_one in scrapes.items() for one in _series(instance, of_one)],
        "promql_expr_test": [
            {
                "expr": question,
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": _selector("", labels), "value": 1} for labels in alerts],
            }
            for minute, alerts in sorted(firing.items())
        ],
    }
    assert_passes(folder, tests)


def assert_passes(folder, tests):
    """This group of `promtool`'s unit tests passes, with the project's alerts."""
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("no promtool here. Remedy: apt-get install prometheus")
    file = folder / "tests.json"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{EVERY}m", "tests": [tests]}))
    done = subprocess.run([tool, "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def _series(instance, scrapes):
    values = [_values(instance, families) for families in scrapes]
    for name in dict.fromkeys(name for scrape in values for name in scrape):
        yield {"series": name, "values": " ".join(str(scrape.get(name, "stale")) for scrape in values)}


def _values(instance, families):
    found = [("up", {}, float(families is not None))]
    found += [one[:3] for family in families or () for one in family.samples if one.name in SERIES]
    return {_selector(name, labels | {"instance": instance, "job": "p2pnode"}): value for name, labels, value in found}


def _selector(name, labels):
    return f"{name}{{{','.join(f'{label}={json.dumps(text)}' for label, text in sorted(labels.items()))}}}"
