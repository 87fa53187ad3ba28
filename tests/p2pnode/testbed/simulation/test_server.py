"""The server of an experiment, beside the simulated protocol and beside a plain loop."""

from dataclasses import replace

import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.registry import COMMON_VECTORS, parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.experiments.grid import TrialSettings, canonical, key_of
from p2pnode.testbed.harness.lockstep import Colluders, Proposals
from p2pnode.testbed.simulation.server import Server
from p2pnode.testbed.simulation.trial import perform
from p2pnode.training.tasks.user_task import load_task
from p2pnode.training.trainer import Trainer


def trial_of(**settings):
    return TrialSettings(**{"task": "digits", "nodes": 7, "steps": 4, "seed": 3, "server": True} | settings).trial()


def server_of(trial):
    sweep = trial.sweep()
    server = Server(sweep.scenario(trial.seed), trial.seed, sweep.machine(), trial.options.get("redundancy", 0))
    assert list(server.run()) == list(range(1, trial.steps + 1))
    return server


@pytest.mark.long
@pytest.mark.parametrize(
    ("recipe", "attack", "options"),
    [
        ("trimmed", "alie=-1.5", {}),
        ("trimmed", "label-flip", {"local_steps": 2}),
        ("ce", "alie=0.5", {}),
        ("distributed-momentum", "alie=search", {"placement": "worker"}),
        ("distributed-momentum", "ipm=2", {"placement": "update"}),
        ("resam", "sign-flip,alie", {}),
    ],
)
def test_a_server_trains_as_a_simulated_network_whose_nodes_gather_all_vectors(recipe, attack, options):
    settings = {"recipe": recipe, "attack": attack, "byzantine": 2, "options": {"gather": "all", **options}}
    simulated = perform(trial_of(**settings, server=False, beyond_the_bound=True, sub_rounds=1))
    served = perform(trial_of(**settings))
    calm = perform(trial_of(**settings | {"attack": "none", "f": 2}))
    assert served.loss == pytest.approx(simulated.loss, rel=1e-4)
    assert served.loss != pytest.approx(calm.loss, rel=1e-3)
    assert (served.reached, calm.reached, served.honest_diameter) == (1, None, 0)
    assert [steps for steps, _ in served.loss_curve] == [1, 2, 3, 4]


def test_the_server_averages_all_but_the_late_workers():
    trial = trial_of(recipe="redundant", rule="mean", steps=3, options={"redundancy": 2})
    task, recipe = load_task("digits", None), trial.sweep().plan()
    parts = [task.part(node, 7, trial.seed, None) for node in range(5)]
    workers = [Trainer(task, part, 3, node, trial.training(), recipe, "cpu") for node, part in enumerate(parts)]
    for step in range(3):
        model = workers[0].vector - trial.training().lr * torch.stack([one.direction(step) for one in workers]).mean(0)
        for worker in workers:
            worker.adopt(model)
    torch.testing.assert_close(torch.from_numpy(server_of(trial).model), model)


@pytest.mark.parametrize("attack", ["nan", "inf", "wrong-length"])
@pytest.mark.parametrize(("rule", "f"), [("mean", 0), ("krum", 2)])
def test_invalid_vectors_never_reach_the_rule(attack, rule, f):
    settings = {"recipe": "resam", "rule": rule}
    server = server_of(trial_of(**settings, attack=attack, byzantine=2, f=f))
    assert server.arrivals.share_of([PeerId(5), PeerId(6)]) == 0
    honest_alone = server_of(trial_of(**settings, f=0, options={"redundancy": 2}))
    torch.testing.assert_close(server.model, honest_alone.model)


def test_a_rule_whose_result_is_not_finite_ends_the_trial(tmp_path):
    (file := tmp_path / "broken_rule.py").write_text("def broken(vectors, f): return vectors.mean(0) / 0\n")
    outcome = perform(trial_of(recipe="resam", rule=f"{file}:broken", steps=10))
    assert outcome.violations.startswith("the server stopped after 0 steps")
    assert outcome.mean < 0.3


@pytest.mark.long
def test_a_backdoor_has_a_success_rate():
    outcome = perform(trial_of(rule="mean", attack="backdoor", byzantine=2, steps=12))
    assert outcome.backdoor_success > 0.9


def test_a_server_needs_only_the_vectors_that_its_rule_needs():
    assert trial_of(recipe="resam", byzantine=3, attack="alie").sweep().f == 3
    with pytest.raises(ConfigError, match="krum"):
        trial_of(rule="krum", byzantine=3, attack="alie")
    with pytest.raises(ConfigError, match="krum"):
        trial_of(rule="krum", byzantine=3, f=2, attack="nan", beyond_the_bound=True)


@pytest.mark.parametrize(
    "settings",
    [
        {"recipe": "consensus"},
        {"recipe": "monna"},
        {"broadcast": "plain"},
        {"schedule": "random"},
        {"options": {"slices": 2}},
        {"options": {"wire": "int8"}},
        {"options": {"patience": 0}},
        {"options": {"gather": "quorum"}},
        *({"attack": attack, "byzantine": 1} for attack in ("silent", "twins", "dissensus", "alie,equivocate")),
    ],
    ids=str,
)
def test_what_only_peers_can_do_is_refused(settings):
    with pytest.raises(ConfigError) as refusal:
        trial_of(**settings)
    assert refusal.value.code == "server.needs-peers"


def test_results_with_a_server_are_stored_apart():
    served, simulated = trial_of(), trial_of(server=False)
    assert key_of(served) != key_of(simulated)
    assert "server" not in canonical(simulated)


@pytest.mark.parametrize("attack", [*sorted(COMMON_VECTORS), "fan", "random", "fang"])
def test_colluders_send_what_each_would_compute_alone(attack):
    shared, alone = (Colluders([attack], 3, Committee(9, 3), "median", 3, seed=1) for _ in range(2))
    alone._strategies = {one: [replace(strategy_of(parse(attack)), is_common=False)] for one in alone._strategies}
    generator = torch.Generator().manual_seed(0)
    for step in range(3):
        proposals = Proposals(dict(enumerate(torch.randn(6, 20, generator=generator))))
        torch.testing.assert_close(shared.answer(step, proposals), alone.answer(step, proposals), rtol=0, atol=0)
