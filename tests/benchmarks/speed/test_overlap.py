import json

import pytest

from benchmarks.speed import overlap

pytestmark = pytest.mark.long


def test_sites_take_exactly_the_chosen_steps_ahead(capsys, monkeypatch):
    monkeypatch.setattr(overlap, "_STEP_S_MAX", 30)
    overlap.overlap_accuracy(rounds=3, local_steps=4, ahead="0,3,3", seeds=1, as_json=True)
    none, some, again = (json.loads(line)["accuracy"] for line in capsys.readouterr().out.splitlines())
    assert none != some == again
