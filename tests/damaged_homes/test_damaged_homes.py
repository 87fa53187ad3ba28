"""A sample of `scripts/soak damaged-homes`, with the damages that have once given a wrong model or lost a sound one."""

import pytest

from tests.damaged_homes.draws import Draw, Search

pytestmark = pytest.mark.nightly

KNOWN = [
    Draw("rolled back", "delete", "model.safetensors", 0),
    Draw("rolled back", "delete", "model.safetensors.certificate", 0),
    Draw("rolled back", "flip", "model.safetensors", 0.99),
    Draw("diverged", "delete", "result.json", 0),
    Draw("gone back", "flip", "kept/14.safetensors", 0.99),
    Draw("gone back", "truncate", "kept/14.safetensors", 0.9),
    Draw("gone back", "setting", "evaluate_samples", 30),
    Draw("gone back", "setting", "evaluate_every", 0),
    Draw("stopped steps", "setting", "evaluate_samples", 150),
    Draw("stopped steps", "delete", "model-record.json", 0),
    Draw("stopped steps", "restore", "model-record.json", 0),
    Draw("stopped steps", "restore", "kept", 0),
    Draw("only a checkpoint", "restore", "checkpoint.safetensors", 0),
]


@pytest.fixture(scope="module")
def search(tmp_path_factory):
    return Search(tmp_path_factory.mktemp("homes"))


@pytest.mark.parametrize("draw", [*KNOWN, *range(8), 281], ids=str)
def test_each_command_gives_the_right_model_or_a_true_refusal_and_none_is_lost(search, draw):
    assert search.faults(draw if isinstance(draw, Draw) else search.draw(draw)) == []
