"""A release's networks with privacy resume, and spend no budget anew."""

import json

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.sitedata.privacy_record import read_privacy
from tests.releases.resuming import assert_one_certified_model, resume

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("full_rounds")]

of_first_masks = pytest.mark.parametrize("release", ["e53cc0b"])


@of_first_masks
@pytest.mark.parametrize("network", ["private"])
def test_private_network_resumes_within_the_budget_that_it_began(homes):
    budgets = [json.loads(home.privacy.read_text()) for home in homes]
    for result in resume(homes):
        assert result.accuracy == pytest.approx(0.9733, abs=0.02)  # the noise is secret
        assert 7.9 < result.privacy["epsilon"] <= 8
    for (rows, runs), budget in zip(map(read_privacy, homes), budgets, strict=True):
        assert runs.items() >= budget.items()
        assert len({(run["sample_rate"], run["noise_multiplier"]) for run in runs.values()}) == 1
        assert rows.by_schema, "the same rows"


@pytest.mark.parametrize(("release", "network"), [("8788f7f", "shared")])
def test_network_with_shared_noise_resumes_to_a_certified_model_within_its_budget(homes, frozen, call):
    before = [json.loads(home.privacy.read_text()) for home in homes]
    for result in resume(homes):
        assert result.certified
        assert result.accuracy == pytest.approx(0.97, abs=0.02)  # masks round at random
        assert 2.99 < result.privacy["epsilon"] <= result.privacy["budget"] == 3
        assert result.privacy["rests_on_shared_noise"]
    assert_one_certified_model(homes, frozen, call)

    network = Genesis.load(homes[0].genesis).network.hex()
    for (rows, runs), released in zip(map(read_privacy, homes), before, strict=True):
        assert list(runs) == [network]
        assert runs[network].items() >= released[network].items(), "the key and the plan of the noise stay the same"
        assert rows.by_schema == released["rows"]["by_schema"]
