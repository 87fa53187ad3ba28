"""The site that a run leaves out scores the exported model on the rows that did not train it, and names them."""

from dataclasses import asdict, replace

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import Subset, TensorDataset

from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import without
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop.evaluation import LoopExaminer
from p2pnode.node.rounds.scores.claims import Claim, Score, decode, encode
from p2pnode.node.rounds.scores.scoreboard import Scoreboard, Terms
from p2pnode.node.rounds.scores.validation import validate
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.task_setup import build_trainer
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import CLOSING
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.run_sets import enter_run
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.task import initial
from p2pnode.training.tasks.user_task import make_task
from tests.clinical_tables import counts, survival
from tests.continued import homes_in, places, task_of
from tests.loopback import LogBook, found_network
from tests.p2pnode.node.rounds.scores.test_scoreboard import X, a_model, play, state

pytestmark = pytest.mark.long


TRAIN, TEST = ((x, (x.sum(1) > 0).long()) for x in (X, -X[:100]))
FLIPPED = TRAIN[0], 1 - TRAIN[1]


def workers_without_first(folder, first=TRAIN, test=TEST, personal=None, shared=False, score_every=1, **settings):
    """Yields the workers of two sites in the run without the first, which has these training data."""
    model = initial(a_model, 0)
    training = {"task": "halves", "model": asdict(weights.fingerprint(model, personal))}
    main, homes = found_network(
        folder,
        2,
        steps=2,
        recipe={"name": "consensus", "local_steps": 8},
        scoring={"score_every": score_every, "leave_one_out": True},
        training=training,
        start=weights.to_safetensors(model, {}),
        **settings,
    )
    for home, train in zip(homes, (first, TRAIN), strict=True):
        run_changes.take_up(home, main)
        enter_run(home, without(main, "node0"))
        task = make_task("halves", a_model, train, nn.functional.cross_entropy, test=test, personal=personal)
        yield build_node(home, LogBook(), task=replace(task, shared=shared)).worker


def after_the_run(folder, *first, **options):
    play(workers := [*workers_without_first(folder, *first, **options)])
    for worker in workers:
        worker.evaluation = worker._evaluate_final()
    return workers


def test_score_on_all_rows_reaches_every_site_and_changes_no_model_result_or_verdict(tmp_path):
    """The first site's training labels are wrong, so its two scores are far apart."""
    workers = after_the_run(tmp_path, FLIPPED)
    [claim] = {str(worker.scores.summary["left_out"]["claim"]) for worker in workers}
    own = workers[0].scores.summary["left_out"]["own"]
    model = workers[1].trainer.module.eval()
    right = torch.cat([model(x).argmax(1) == y for x, y in (FLIPPED, TEST)]).numpy()
    assert (claim, own["data"], own["samples"]) == (str(own), "all", 700)
    assert own["metrics"] == pytest.approx({"accuracy": right.mean(), "SE of accuracy": right.std() / 700**0.5})
    assert own["metrics"]["accuracy"] < 0.4 < 0.8 < workers[0].evaluation.accuracy
    assert len({(worker.evaluation.loss, worker.evaluation.samples) for worker in workers}) == 1
    assert [worker.verdicts for worker in workers] == [[], []]
    final = workers[1].scores.summary["final"]
    assert (list(final["sites"]), final["all"]["samples"]) == (["node1"], 100)
    assert len({state(worker).tobytes() for worker in workers}) == 1
    assert np.array_equal(workers[1].exchanged_model, after_the_run(tmp_path / "other")[1].exchanged_model)


@pytest.mark.parametrize(
    ("options", "data", "samples"),
    [
        ({"test": None}, "all", 600),
        ({"shared": True}, "part", 300),
        ({"first": Subset(TensorDataset(*TRAIN), range(600))}, "test", 100),
        ({"personal": "3"}, "personal", 100),
    ],
)
def test_task_is_scored_on_the_data_that_cannot_flatter_or_distort_it(tmp_path, options, data, samples):
    claim = validate(next(workers_without_first(tmp_path, **options)).trainer, lambda: False)
    assert (claim.data, claim.score.samples, claim.score.held_out) == (data, samples, True)


@pytest.mark.parametrize("options", [{"share_scores": False}, {"score_every": 0}])
def test_score_that_is_not_shared_stays_at_its_site(tmp_path, options):
    own, peer = (worker.scores.summary["left_out"] for worker in after_the_run(tmp_path, **options))
    assert (own["own"]["samples"], own["claim"], peer["own"], peer["claim"]) == (700, None, None, None)
    genesis, config = Genesis.load(tmp_path / "node0/genesis.json"), NodeConfig.load(tmp_path / "node0/node.toml")
    assert "validation" not in [one.topic for one in disclosures(genesis, config)]
    assert "validation" in [one.topic for one in disclosures(genesis.model_copy(update={"score_every": 1}))]


def test_script_claims_its_own_evaluation_once():
    class Loop:
        personal, length = None, 1

    asked = []
    examiner = LoopExaminer(lambda work: work(), lambda *_: asked.append(1) or Score(0.5, 9, {"F1": 0.7}))
    board = Scoreboard(Terms(["a", "b"], "a", 0, 0, 2, 1, left_out="a"), Loop(), examiner, pools=False)
    board.examine(slot := Slot(2, CLOSING), np.zeros(1))
    board.conclude(slot)
    assert (decode(board.trailer(slot, trained=False)), asked) == (Claim(board.exported, data="script"), [1])


def test_unknown_kind_of_data_is_none():
    trailer = bytearray(encode(Claim(Score(0.1), data="all")))
    trailer[1] = 200
    assert decode(bytes(trailer)) == Claim(Score(0.1))


@pytest.fixture
def trained(call, tmp_path, monkeypatch):
    """Returns a function that makes a site's trainer for a table, and takes some steps."""
    monkeypatch.chdir(tmp_path)

    def make(table, *options):
        table.to_csv("t.csv", index=False)
        code, _, err = call("init", "net", *places(), "--table=t.csv", "--table=t.csv", *options)
        assert code == 0, err
        home = homes_in(tmp_path / "net")[0]
        trainer = build_trainer(home, Genesis.load(home.genesis), NodeConfig.load(home.config), 0, task_of(home))
        trainer.adopt(trainer.step(0))
        return trainer

    return make


def of_table(trainer):
    return decode(encode(validate(trainer, lambda: False)))


def test_two_classes_get_the_auc_of_all_rows_with_the_error_of_a_bootstrap(trained):
    table = survival(rows=400)[["age", "arm", "died"]]
    trainer = trained(table, "--target=died")
    features, labels = map(torch.cat, zip(trainer.task.train.tensors, trainer.task.test.tensors, strict=True))
    risks, labels = trainer.module(features).softmax(1)[:, 1].detach().numpy(), labels.numpy()
    draws = np.random.default_rng(0).integers(400, size=(200, 400))
    score = of_table(trainer).score
    assert (score.samples, score.metrics["observed"]) == (400, pytest.approx(table.died.mean()))
    assert score.metrics["AUC"] == pytest.approx(roc_auc_score(labels, risks), abs=1e-3)
    assert score.metrics["SE of AUC"] == pytest.approx(
        np.std([roc_auc_score(labels[i], risks[i]) for i in draws]), 0.15
    )
    assert list(score.metrics)[2:] == ["Brier score", "predicted", "observed", "calibration slope"]


@pytest.mark.parametrize(
    ("table", "options", "measure"),
    [
        (survival(), ("--target=died", "--time=months"), "C-index"),
        (counts(), ("--target=falls", "--exposure=years"), "deviance"),
        (survival(), ("--target=age",), "mean absolute error"),
        (survival().assign(died=lambda rows: np.array([*"xyz"])[rows.index % 3]), ("--target=died",), "accuracy"),
        (survival(), ("--target=died", "--test-table=t.csv", "--test-table=t.csv"), "AUC"),
    ],
)
def test_each_outcome_has_its_measure_and_counts_each_row_once(trained, table, options, measure):
    claim = of_table(trained(table, *options))
    assert (claim.data, claim.score.samples, list(claim.score.metrics)[:2]) == (
        "all",
        160,
        [measure, f"SE of {measure}"],
    )


def test_rows_of_one_patient_are_one_observation_and_a_continued_model_gets_only_test_rows(trained, monkeypatch):
    trainer = trained(pd.concat([survival().reset_index(names="id")] * 4), "--target=died", "--group=id")
    scores = trainer.task.row_scores(trainer.module, train=True, test=True)
    independent = scores.estimates["AUC"].standard_error()
    assert of_table(trainer).score.metrics["SE of AUC"] == pytest.approx(2 * independent, 0.01)
    monkeypatch.setattr(type(trainer.task), "continues", True)
    assert (of_table(trainer).data, of_table(trainer).score.samples) == ("test", len(trainer.task.test))
