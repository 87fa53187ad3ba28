"""`Aggregator` computes what a node computes, and refuses what it cannot aggregate."""

import copy
import runpy

import numpy as np
import pytest
import torch

import p2pnode
from benchmarks.support import byzfl_library
from p2pnode.aggregation import aggregate
from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence import network
from tests.p2pnode.defence.from_specification import stated_sizes
from tests.quotations import assert_quoted
from tests.test_architecture import ROOT

SHAPES, LENGTH = [(40, 10, 3), (40,)], 1240


def attacked(seed, n=5, f=1):
    rows = 0.3 + torch.randn(n, LENGTH, generator=torch.Generator().manual_seed(seed))
    rows[-f:] = -3 * rows[:-f].mean(dim=0)
    return rows


@pytest.mark.parametrize(("n", "f", "local_steps"), [(5, 1, 10), (7, 2, 6), (5, 1, 1)])
def test_models_have_the_bits_of_a_node(n, f, local_steps):
    settings = RecipeSettings(name="consensus", codec="float32", local_steps=local_steps).for_new_network()
    training = Training(steps=12, local_batch=1, momentum=0.9, lr=1.0)
    node = first_model(np.ones(LENGTH, np.float32), settings.recipe(Committee(n, f)), training, f)
    rule, model, random = (
        p2pnode.Aggregator(f, 12, local_steps=local_steps, shapes=SHAPES),
        torch.ones(LENGTH),
        np.random.default_rng(0),
    )
    fold = Fold(SHAPES, str(torch.initial_seed()).encode())
    node.judges += (Judge(fold, [*map(str, range(n))], me) for me in range(n))
    moments = [random.lognormal(0, 4, shape) for shape in SHAPES]
    stated = Statements(SizeFormat(SHAPES).parts, dict.fromkeys(range(n), stated_sizes(moments)))
    for step in range(12):
        rows = [None if step == 3 and not at else row for at, row in enumerate(attacked(step, n, f))]
        for row in rows[1:-1]:
            row[:1200:3] *= 0.1  # The judges see that the last member pulls where the others hardly do.
        rows[-1][moments[0].argmax()] += 9  # The norm of the sizes sees this.
        sent = {at: node.format.encode(row.numpy(), Claim()) for at, row in enumerate(rows) if row is not None}
        node.advance(step, sent, stated, {at: node.judges[at].opinions() for at in sent})
        model = rule(rows, model, iter([[*map(torch.tensor, moments)]] * (n - 1) + [None]))
        assert model.numpy().tobytes() == node.vector.tobytes()
    assert node.accounts.factors[:n].min() < 0.9


def test_it_has_the_norm_of_the_sizes_that_aggregate_lacks():
    rows, moments = attacked(0), torch.ones(LENGTH)
    rows[4], rows[4, :3], moments[:3] = 0, 30, 1e4
    ours = p2pnode.Aggregator(1, 5)(rows, None, [[moments]] * 5)
    assert ours[:3].mean() < aggregate("judged-huber-mean", rows, f=1)[:3].mean() / 2


@pytest.mark.parametrize("shapes", [[network.SHAPE], [torch.Size([0]), torch.Size(network.SHAPE)]])
def test_shapes_let_the_judges_see_noise_where_the_loss_is_flat(shapes):
    def share(**options):
        rule, random = p2pnode.Aggregator(1, 100, **options), np.random.default_rng(0)
        for _ in range(20):
            rows = random.normal(size=(5, network.LENGTH)) * (network.STEEP + 0.1 * network.FLAT)
            rows[4] = random.normal(size=network.LENGTH) * network.FLAT
            rule(torch.from_numpy(rows))
        return rule.shares[4]

    assert share(shapes=shapes) < 0.5 < 0.9 < share()


@pytest.mark.parametrize("f", [0, 1])
@pytest.mark.parametrize("shapes", [[], SHAPES[:1], [*SHAPES, ()]])
def test_shapes_of_another_model_are_refused(shapes, f):
    with pytest.raises(ShapeMismatch, match=f"the shapes have .* but the updates have {LENGTH}"):
        p2pnode.Aggregator(f, 5, shapes=shapes)(attacked(0))


def test_update_that_is_not_finite_counts_as_an_absent_one():
    rows, rule = attacked(0).double(), p2pnode.Aggregator(1, 5)
    rows[2, 7] = torch.inf
    change = rule(rows)
    assert torch.equal(change, p2pnode.Aggregator(1, 5)([*rows[:2], None, *rows[3:]]))
    assert rule.shares[2] == 0


def test_first_member_does_not_choose_the_length():
    first, *others = attacked(0)
    with pytest.raises(ShapeMismatch, match="update 0 has 9 weights"):
        p2pnode.Aggregator(1, 5)([first[:9], *others])


def test_no_member_chooses_the_precision_of_the_result():
    first, *others = attacked(0)
    rule, updates = p2pnode.Aggregator(1, 5), [first.bfloat16(), *others]
    assert (rule(updates).dtype, rule(updates, first.double()).dtype) == (torch.float32, torch.float64)


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda rows: [rows[:4]], ConfigError, "remembers 5 members"),
        (lambda rows: [[*rows[:2], None, None, None]], ConfigError, "needs 2f"),
        (lambda rows: [rows * torch.nan], NonFinite, "0 of 5"),
        (lambda rows: [rows[:, 1:]], ShapeMismatch, "update 0"),
        (lambda rows: [rows.int()], ShapeMismatch, "floating"),
        (lambda rows: [rows, rows[0] / 0], NonFinite, "model"),
        (lambda rows: [rows, None, rows], ShapeMismatch, "a list for each"),
        (lambda rows: [rows, torch.nn.Linear(1, 1)], TypeError, "got Linear"),
        (lambda rows: [rows, None, [[rows[0], None]] * 5], ShapeMismatch, "give zeros"),
        (lambda rows: [rows, rows], ShapeMismatch, "model"),
        (lambda rows: [rows, None, [[rows[0]]] * 4], ShapeMismatch, "second_moments"),
        (lambda rows: [rows, None, [[rows[0, 1:]]] * 5], ShapeMismatch, "second_moments"),
    ],
)
def test_refused_call_changes_nothing(call, error, words):
    disturbed, other = p2pnode.Aggregator(1, 3), p2pnode.Aggregator(1, 3)
    for step in range(2):
        assert torch.equal(disturbed(attacked(step)), other(attacked(step)))
        with pytest.raises(error, match=words):
            disturbed(*call(attacked(9)))
    assert torch.equal(disturbed(attacked(2)), other(attacked(2)))
    with pytest.raises(ConfigError, match="all 3 rounds are done"):
        disturbed(attacked(3))


@pytest.mark.nightly
def test_example_learns_in_the_loop_of_byzfl_where_its_mean_does_not(capsys):
    byzfl_library.install()
    byzfl_library.imported()
    runpy.run_path(str(ROOT / "examples/byzfl_loop.py"))
    assert_quoted("docs/attack/own-attack.md", "plain mean", output := capsys.readouterr().out)
    mean, ours = (float(line.split()[-1]) for line in output.splitlines())
    assert mean < 0.2 < 0.8 < ours


def test_copy_goes_on_like_the_original():
    def run(rule, rounds):
        for step in rounds:
            rows = torch.randn(5, LENGTH, generator=torch.Generator().manual_seed(step))
            change = rule(torch.cat([rows[:4], rows[:4].mean(0, keepdim=True) + 1]))
        return change

    run(rule := p2pnode.Aggregator(1, 100), range(3))
    assert torch.equal(run(copy.deepcopy(rule), range(3, 25)), run(rule, range(3, 25)))
    assert rule.shares[4] < 0.5


def test_copy_for_a_line_search_compiles_nothing(monkeypatch):
    rule = p2pnode.Aggregator(1, 5)
    for seed in range(2):
        rule(attacked(seed))
    monkeypatch.setattr("p2pnode.updates.kernels.compiled", lambda *_, **__: pytest.fail("a kernel was compiled"))
    copy.deepcopy(rule)(attacked(2))
