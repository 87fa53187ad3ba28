"""A model whose answers ignore the labels is recognized, and a sound one that a constant beats is not."""

import copy
import math
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.loop.evaluation import measure, measure_final
from p2pnode.training.evaluation.answers import AnswerWatch
from p2pnode.training.evaluation.scoring import Scorer
from tests.torchscript import needs_torchscript

ROWS = 600


def finding(loss, outputs, labels, batch=128):
    scorer = Scorer(loss, None, watched=True)
    for some, wanted in zip(outputs.split(batch), labels.split(batch), strict=True):
        scorer.add(nn.Identity(), some, wanted, len(some))
    return scorer.result().like_constant


def sample(kind):
    """Returns a loss, sound outputs and their labels."""
    torch.manual_seed(0)
    noise, classes = torch.randn(ROWS), torch.randint(4, (ROWS, 5))
    logits = 2 * functional.one_hot(classes).mT + torch.randn(ROWS, 4, 5)
    rare = (torch.arange(ROWS) % 10 == 0).float()
    return {
        "classes": (functional.cross_entropy, logits[..., 0], classes[:, 0]),
        "padded sequences": (nn.CrossEntropyLoss(), logits, classes.where(noise[:, None] > 1, -100)),
        "ranks, but never predicts the outcome": (nn.BCEWithLogitsLoss(), (noise + rare) / 10 - 6, rare),
        "site with another share of the classes": (nn.BCELoss(), (noise + rare).sigmoid(), rare),
        "numbers in a large unit": (nn.MSELoss(), 1e6 + 100 * noise, 1e6 + 120 * noise),
    }[kind]


@pytest.mark.parametrize("batch", [1, 128])
@pytest.mark.parametrize(
    "kind",
    [
        "classes",
        "padded sequences",
        "ranks, but never predicts the outcome",
        "site with another share of the classes",
        "numbers in a large unit",
    ],
)
def test_only_answers_that_ignore_the_labels_are_found(kind, batch):
    loss, outputs, labels = sample(kind)
    assert not finding(loss, outputs, labels, batch)
    assert "best constant" in finding(loss, outputs.roll(1, 0), labels, batch)
    assert "same output" in finding(loss, outputs[:1].expand_as(outputs), labels)


@pytest.mark.parametrize(
    ("loss", "is_known"),
    [
        (nn.CrossEntropyLoss(), True),
        (lambda outputs, y: functional.binary_cross_entropy_with_logits(outputs, functional.one_hot(y).float()), True),
        (nn.CrossEntropyLoss(torch.tensor([1.0, 9.0])), False),
        (nn.CrossEntropyLoss(label_smoothing=0.1), False),
        (lambda outputs, y: 2 * functional.cross_entropy(outputs, y), False),
        (lambda outputs, y: functional.mse_loss(outputs[:, 1], y.float()), False),
    ],
)
def test_loss_of_the_best_constant_is_known_only_for_a_plain_cross_entropy(loss, is_known):
    labels = (torch.arange(ROWS) % 10 == 0).long()
    outputs, scorer = 2.0 * functional.one_hot(labels) - torch.tensor([0, 1.5]), Scorer(loss, None, watched=True)
    scorer.add(nn.Identity(), outputs, labels, ROWS)
    of_script = measure_final(lambda model: {"loss": loss(model(outputs), labels)}, nn.Identity())
    expected = -0.1 * math.log(0.1) - 0.9 * math.log(0.9) if is_known else math.nan
    assert [scorer.result().constant_loss, of_script.constant_loss] == pytest.approx([expected] * 2, nan_ok=True)


def test_too_few_samples_or_events_show_nothing():
    few = (torch.arange(ROWS) < 3).float()
    assert not finding(nn.BCEWithLogitsLoss(), -few, few)
    assert not finding(nn.BCELoss(), torch.ones(ROWS), torch.ones(ROWS))
    assert not finding(nn.MSELoss(), torch.ones(5), torch.arange(5.0))


def test_weak_model_that_beats_the_constant_is_spared():
    labels = torch.linspace(-1, 1, ROWS)
    assert not finding(nn.MSELoss(), labels / 20, labels)


def test_labels_that_the_loss_masks_are_not_held_against_the_model():
    def masked(outputs, labels):
        return functional.mse_loss(outputs, labels, reduction="none")[labels > -9].mean()

    outputs = torch.linspace(-1, 1, ROWS)
    assert not finding(masked, outputs, outputs.where(outputs < 0, -9))


@pytest.mark.filterwarnings("ignore:.*nested tensors")
def test_watch_does_not_change_the_padding_of_an_encoder():
    model = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 4, batch_first=True), 1)
    x, padding = torch.randn(2, 3, 4), torch.arange(3) > torch.tensor([[0], [2]])

    def evaluate(model):
        return {"loss": functional.mse_loss(model(x, src_key_padding_mask=padding), x)}

    assert measure_final(evaluate, model) == measure(evaluate, model)


class Named(nn.Linear):
    def forward(self, x):
        return {"answer": functional.linear(x, self.weight, self.bias)}


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("dead", [False, True])
@pytest.mark.parametrize(
    "way",
    [
        "own loss",
        "copied",
        pytest.param("scripted copy", marks=needs_torchscript),
        pytest.param("scripted", marks=needs_torchscript),
        pytest.param("compiled", marks=pytest.mark.long),
    ],
)
def test_script_gets_the_same_score_from_one_watched_call(way, dead):
    model, x, calls = Named(1, 1), torch.linspace(-1, 1, 50)[:, None], []
    nn.init.constant_(model.weight, not dead)
    if way == "scripted":
        model = torch.jit.script(model)
    elif way == "compiled":
        model.compile(backend="eager", fullgraph=True)

    def evaluate(model):
        calls.append(1)
        if way in ("copied", "scripted copy"):
            model = copy.deepcopy(pickle.loads(pickle.dumps(model)))
        if way == "scripted copy":
            model = torch.jit.script(model)
        outputs = model(x)["answer"]
        return {"loss": (outputs - x).abs().mean() if way == "own loss" else functional.mse_loss(outputs, x)}

    plain, watched = measure(evaluate, model), measure_final(evaluate, model)
    assert (watched.loss, bool(watched.like_constant), len(calls)) == (plain.loss, dead, 2)
    assert not model._forward_hooks


def test_numbers_that_are_further_off_than_the_sites_mean_are_found():
    labels = torch.linspace(-1, 1, ROWS)
    shifted = finding(nn.MSELoss(), labels + 2, labels)
    assert shifted.startswith("its squared error is 4, against 0.33")
    assert shifted.endswith("its mean error here, of size 2")
    assert "shift" not in finding(nn.MSELoss(), -labels, labels)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("traces", [False, pytest.param(True, marks=needs_torchscript)])
def test_evaluation_may_warm_up_on_zeros_and_trace_the_model(traces):
    model, x = nn.Linear(1, 1), torch.linspace(-1, 1, 50)[:, None]

    def evaluate(model):
        model(0 * x)
        answer = torch.jit.trace(model, 0 * x) if traces else model.forward
        return {"loss": functional.mse_loss(answer(x), model.forward(x))}

    watched = measure_final(evaluate, model)
    assert (watched.loss, watched.like_constant) == (0, "")


def test_model_whose_weights_have_vanished_is_found_although_it_still_ranks():
    loss, outputs, labels = sample("classes")
    assert "hardly follow" in finding(loss, outputs / 1000 + torch.arange(4) / 100, labels)


@pytest.mark.parametrize("batches", [lambda x: [x.squeeze(1)], lambda x: x.split(1)], ids=["squeezed", "single"])
def test_outputs_that_only_a_loss_sees_vary_in_any_batches(batches):
    watch, x = AnswerWatch(), torch.linspace(-1, 1, 50)[:, None]
    watch.add_outputs(0 * x)
    with watch:
        for batch in batches(x):
            torch.nn.functional.mse_loss(batch, batch)
    assert watch.finding() == ""
