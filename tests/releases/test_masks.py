"""A release's networks with secure aggregation resume, keep their best round, and spend no budget anew."""

import json

import pytest
import uvloop

from p2pnode.sitedata.trained_rows import read_privacy
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.parametrize("release", ["e53cc0b"])


def resume(homes):
    async def work():
        nodes = [make(home) for home in homes]
        assert all(8 <= node.worker.model_step < 20 for node in nodes)
        results = await run_all(*nodes)
        assert not any("file unusable" in dict(node._log.events) for node in nodes)
        return results

    results = uvloop.run(work())
    assert [(result.steps, result.failure) for result in results] == [(40, None)] * 5
    return results


def test_balanced_network_resumes_to_one_model_of_its_best_round(homes, frozen, call):
    for result in resume(homes):
        assert result.accuracy == pytest.approx(0.9717, abs=0.01)  # masks round at random
    exported = [frozen / f"{home.path.name}.safetensors" for home in homes]
    for home, file in zip(homes, exported, strict=True):
        assert call("export", home.path, file)[0] == 0
    assert len({file.read_bytes() for file in exported}) == 1


@pytest.mark.parametrize("network", ["private"])
def test_private_network_resumes_within_the_budget_that_it_began(homes):
    budgets = [json.loads(home.privacy.read_text()) for home in homes]
    for result in resume(homes):
        assert result.accuracy == pytest.approx(0.9733, abs=0.02)  # the noise is secret
        assert 7.9 < result.privacy["epsilon"] <= 8
    for (rows, runs), budget in zip(map(read_privacy, homes), budgets, strict=True):
        assert runs == budget
        assert (rows.by_schema, rows.lost, rows.networks) == (True, False, list(budget)), "the same rows, now recorded"
