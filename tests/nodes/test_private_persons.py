"""If the schema names persons, all rows of one person together move a private sum as far as one row may."""

import pytest
import torch

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.admission import findings
from p2pnode.node.runtime.private_run import private_sums
from p2pnode.node.runtime.task_setup import build_trainer
from p2pnode.training.differential_privacy.accountant import Spending
from p2pnode.training.differential_privacy.private_gradients import Budget, PrivateSums
from tests.running_nodes import take_steps

SCHEMA = """statistics = "schema"
group = "patient"
target = { name = "ill", categories = ["no", "yes"] }
columns = [{ name = "dose", centre = 0.0, scale = 1.0 }, { name = "rare", centre = 0.0, scale = 1.0 }]
"""


@pytest.fixture
def site(call, tmp_path, monkeypatch):
    """A home with 80 patients of two rows, and eight of 50 rows. Only these have a value in the column `rare`."""
    monkeypatch.chdir(tmp_path)
    rows = [f"p{i // 2},{i / 100},0,{'yes' if i % 3 else 'no'}" for i in range(160)]
    rows += [f"q{i // 50},0,{9 + i / 1000},yes" for i in range(400)]
    (tmp_path / "a.csv").write_text("\n".join(["patient,dose,rare,ill", *rows]))
    (tmp_path / "schema.toml").write_text(SCHEMA)
    code, _, err = call(
        "init", "net", "--address=a=127.0.0.1:1", "--table=a.csv", "--schema=schema.toml", "--privacy=3"
    )
    assert code == 0, err
    home = Home(tmp_path / "net" / "a")
    return home, Genesis.load(home.genesis), NodeConfig.load(home.config)


def test_each_person_is_drawn_with_the_rate_and_gives_any_one_row():
    sums = PrivateSums(Budget(1.0, 1e-5, Spending(0.3, 50.0, 10), 1), bytes(32))
    persons, drawn = torch.tensor([7, 2, 7, 5, 7, 2, 7]), torch.zeros(7)
    for number in range(2000):
        rows = sums.sample_persons(number, persons)
        assert len(persons[rows].unique()) == len(rows)
        drawn[rows] += 1 / 2000
    assert drawn.tolist() == pytest.approx([0.075, 0.15, 0.075, 0.3, 0.075, 0.15, 0.075], abs=0.025)


def test_many_rows_of_few_patients_move_the_sum_no_further_than_one_row_each(site):
    home, genesis, config = site
    key = NodeKey.load(home.key)
    trainer = build_trainer(
        home, genesis, config, 0, private=lambda *sizes: private_sums(home, genesis, key, {}, *sizes)
    )
    trainer.private.adds_noise = False
    weights = trainer.direction(0)[:4].view(2, 2) * trainer.private.budget.batch
    assert 0 < weights[:, 1].norm() <= 8 * genesis.training.clip_samples
    assert genesis.training.local_batch <= 88
    assert trainer.private.budget.each.sample_rate > 0.8


def test_budget_that_was_spent_for_rows_protects_no_person(site):
    home, genesis, config = site
    schema = genesis.training.data.model_copy(update={"group": None})
    by_rows = genesis.model_copy(update={"training": genesis.training.model_copy(update={"data": schema})})
    take_steps(home, Genesis.checked(by_rows.model_dump(mode="json"), "by rows"), 1)
    (refusal,) = [one for one in findings(home, config, genesis) if one.verdict == "bad"]
    assert (refusal.code, "--group none" in refusal.remedy) == ("privacy.too-late", True)
