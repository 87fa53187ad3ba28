import json
import subprocess
import sys

import pytest

from benchmarks.speed.resilience import row_of

pytestmark = pytest.mark.long


RUN = """
import dataclasses, json
from benchmarks.speed.resilience import for_the_paper
training = {"task": "digits", "steps": 12, "local_batch": 32, "momentum": 0.0, "lr": 0.5}
rows = for_the_paper(1, None, recipe="guanyu", nodes=6, f=1, training=training)
print(json.dumps([dataclasses.asdict(row) for row in rows]))
"""
"""It runs in a process of its own, because the nodes are forks, and a test's process has threads."""


@pytest.mark.nightly
def test_real_nodes_of_guanyu_learn_and_send_three_vectors_for_one(warm):
    done = subprocess.run([sys.executable, "-c", RUN], stdout=subprocess.PIPE, check=True, timeout=300)
    plain, guanyu = json.loads(done.stdout)
    assert (plain["recipe"], guanyu["recipe"]) == ("dsgd", "guanyu")
    assert min(plain["accuracy"], guanyu["accuracy"]) > 0.5
    assert guanyu["sent_mb"] / plain["sent_mb"] == pytest.approx(3, abs=0.5)


def test_shares_are_of_the_cpu_time_that_a_recipe_adds():
    same = {"accuracy": 0.9, "clock": 4.0, "sent": 1e6, "gradient": 0.5}
    plain = {**same, "cpu": 1.0, "communication": 0.3, "aggregation": 0.1}
    resilient = {**same, "cpu": 2.0, "communication": 1.0, "aggregation": 0.3}
    row = row_of("learn", resilient, plain)
    assert (row.communication_share, row.aggregation_share, row.other_ms) == pytest.approx((0.7, 0.2, 200))
    assert (row.updates_per_second, row.updates_per_cpu_second) == (0.25, 0.5)
    assert row_of("dsgd", plain, plain).communication_share is None
