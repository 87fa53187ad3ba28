"""A sample of `scripts/soak damaged-homes`, with the damages that have once given a wrong model or lost a sound one."""

import json
import re

import pytest

from p2pnode.config.site.home import Home
from p2pnode.storage.homes.model_record import ending_of
from tests.damaged_homes.draws import STEPS, Draw, Search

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


def test_evaluate_names_the_round_of_the_model_that_it_measures(search, call):
    home = search._template("rolled back").home
    assert search.faults(Draw("rolled back", "setting", "evaluate_every", 3)) == []
    best = ending_of(home).round
    assert json.loads(call("evaluate", home.path, "--json")[1])["best_round"] == best < STEPS
    assert re.search(rf"model of round\W+{best}\b", call("evaluate", home.path)[1])
    assert "best_round" not in json.loads(call("evaluate", home.path, "--kept", str(STEPS), "--json")[1])


@pytest.mark.parametrize("kind", ["delete", "flip"])
def test_site_that_has_lost_the_model_that_it_went_back_to_is_refused(search, kind):
    step = ending_of(Home(search._template("gone back").copy)).round
    before = search.answers["refused starts"]
    assert search.faults(Draw("gone back", kind, f"kept/{step}.safetensors", 0.99)) == []
    assert search.answers["refused starts"] == before + 1
