"""Real ranks with FSDP2 on the CPU. How a site shards is its own affair, so the reference is a plain site."""

import json
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.loopback import PATIENCE_S
from tests.loops import codes_of, homes_for, results, started, warnings_of
from tests.ranks import ranks
from tests.sharded_loops import (
    Script,
    attach_unevenly,
    count_waits_for_the_device,
    evaluate_fails_at_rank_1,
    fail_while_gathering,
    fit_a_probe_at_rank_0,
    gather_random_layouts,
    look_after_unfinished_passes,
    validate_undeclared,
)

pytestmark = pytest.mark.nightly


def network(folder, script, nodes=2, **settings):
    model, personal = replace(script, mesh=(), checkpointed=False).model(), script.options.get("personal")
    usual = {"codec": "float32", "patience": PATIENCE_S, "gradient_weighting": True}
    return homes_for(model, folder, nodes, personal=personal, **usual | settings)


def beside_a_plain_site(folder, script, **settings):
    """The outcomes of the script's ranks. Its own weights are another draw than the network's."""
    homes = network(folder, script, **settings)
    peer = replace(script, mesh=(), checkpointed=False, seed=1)
    with (
        ranks(int(np.prod(script.mesh)), folder, replace(script, seed=2).run, homes[0]) as site,
        ranks(1, folder, peer.run, homes[1]) as other,
    ):
        return homes[0], site.results() + other.results()


def distance(one, other):
    return max(float(abs(each - other[name]).max()) for name, each in one.items())


@pytest.mark.parametrize(
    ("script", "settings"),
    [
        pytest.param(Script(mesh=(2,), checkpointed=True), {}, id="all weights"),
        pytest.param(Script(mesh=(2,), lora=True, whole_layers=True, checkpointed=True), {}, id="lora"),
        pytest.param(
            Script(mesh=(2, 2), scores=True, options={"personal": "2"}),
            {"scoring": {"score_every": 1, "keep_best": True}},
            id="hsdp, personal layer, best round",
        ),
    ],
)
def test_sharded_site_gets_what_a_plain_one_gets(tmp_path, script, settings):
    _, (expected, _) = beside_a_plain_site(tmp_path / "plain", replace(script, mesh=(), checkpointed=False), **settings)
    home, (*found, _) = beside_a_plain_site(tmp_path / "sharded", script, **settings)
    assert distance(load_file(home.start), expected["final"]) > 0.01
    for rank in found:
        assert distance(rank["final"], expected["final"]) < 1e-5
        assert rank["seen"] == pytest.approx(expected["seen"], abs=1e-5)
        assert distance(load_file(home.model), rank["final"]) == 0
    assert json.loads(home.result.read_text())["certified"]
    assert not warnings_of(home)


def test_mixed_precision_learns_and_does_not_overlap(tmp_path):
    home, (*found, peer) = beside_a_plain_site(tmp_path, Script(mesh=(2,), mixed=True), overlap=True, codec="int4")
    assert [distance(rank["final"], peer["final"]) for rank in found] == [0, 0]
    assert found[0]["seen"][-1] < found[0]["seen"][0] / 2
    assert codes_of(home) == ["attach.no-overlap"]


@pytest.mark.parametrize("victim", [0, 1])
def test_site_that_loses_a_rank_says_so_and_rejoins(tmp_path, victim):
    script = Script(mesh=(2,))
    homes = network(tmp_path, script, rounds=4)
    peer = started(Script(seed=1).run, homes[1])
    with ranks(2, tmp_path, replace(script, dies=(victim, 10)).run, homes[0]) as site:
        assert "another rank of this site has ended" in site.outcome(1 - victim)[1]
    with ranks(2, tmp_path, script.run, homes[0]) as site:
        found, [other] = site.results(), results([peer])
    assert [(rank["first"], distance(rank["final"], other["final"])) for rank in found] == [(2, 0), (2, 0)]
    assert json.loads(homes[0].result.read_text())["certified"]


def test_ranks_that_do_not_share_their_weights_are_refused(tmp_path):
    with ranks(2, tmp_path, attach_unevenly, network(tmp_path, Script())[0]) as site:
        assert all("is not sharded over all 2 ranks" in site.outcome(rank)[1] for rank in (0, 1))


def test_any_layout_is_read_and_written_whole(tmp_path):
    with ranks(4, tmp_path, gather_random_layouts, range(25)) as site:
        site.results()


def test_named_copy_follows_and_an_undeclared_validation_is_only_reported(tmp_path):
    [home] = network(tmp_path, Script(), nodes=1)
    with ranks(2, tmp_path, validate_undeclared, home) as site:
        assert site.results() == [(True, False)] * 2
    assert any("own weights, since the model is sharded" in text for text in warnings_of(home))


def test_no_gathered_copy_hides_the_common_model(tmp_path):
    [home] = network(tmp_path, Script(), nodes=1, rounds=1)
    with ranks(2, tmp_path, look_after_unfinished_passes, home) as site:
        assert all(seen == seen[:1] * 3 for seen in site.results())


def test_optimizer_of_one_rank_leaves_all_ranks_with_the_same_passes(tmp_path):
    [home] = network(tmp_path, Script(), nodes=1, rounds=1)
    with ranks(2, tmp_path, fit_a_probe_at_rank_0, home) as site:
        assert site.results() == [True, True]


def test_error_in_the_middle_of_a_request_ends_all_ranks(tmp_path):
    [home] = network(tmp_path, Script(), nodes=1)
    with ranks(2, tmp_path, fail_while_gathering, home) as site:
        assert site.outcome(0)[1].endswith("MemoryError\n")
        assert "another rank of this site has ended" in site.outcome(1)[1]


def test_pinned_shards_are_written_only_after_the_device_has_read_them(tmp_path):
    with ranks(1, tmp_path, count_waits_for_the_device) as site:
        assert site.results() == [[0, 1]]


def test_rank_whose_evaluation_alone_fails_says_why_the_others_wait(tmp_path):
    [home] = network(tmp_path, Script(), nodes=1)
    with ranks(2, tmp_path, evaluate_fails_at_rank_1, home) as site:
        [text], _ = site.outcome(1)
    assert "only here: evaluate: it fails: MemoryError" in text


def test_sharded_site_of_trimmed_scores_the_same_initial_and_final_model_as_a_plain_one(tmp_path):
    scored = []
    for count, mesh in ((1, ()), (2, (2,))):
        (home,) = homes_for(Script().model(), folder := tmp_path / str(count), personal="2", name="trimmed")
        with ranks(count, folder, Script(mesh=mesh, scores=True, options={"personal": "2"}).run, home) as site:
            scored += [rank["scored"] for rank in site.results()]
    final, initial, _ = scored[0]
    assert scored == 3 * [pytest.approx([final, initial, final], abs=1e-5)]
