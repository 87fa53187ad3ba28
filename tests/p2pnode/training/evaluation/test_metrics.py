import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from p2pnode.training.evaluation import metrics
from p2pnode.training.evaluation.scoring import Scorer, vocabulary
from tests.small_trainer import X, Y, a_trainer, net

TEST = DataLoader(TensorDataset(X, Y), 10)


class Count:
    def reset(self):
        self.seen = 0

    def update(self, outputs, labels):
        self.seen += len(labels)

    def compute(self):
        return self.seen


def several(outputs, labels):
    return {"share": labels.double().mean(), "at once": len(outputs)}


@pytest.mark.parametrize(("room", "at_once"), [(2**20, 40), (320, 20)])
def test_several_metrics_take_bounded_memory_and_a_mean_over_parts_is_reported(monkeypatch, room, at_once):
    monkeypatch.setattr(metrics, "KEPT_BYTES_MAX", room)
    trainer = a_trainer(test=TEST, metric={"count": Count(), "more": several})
    for found in (trainer.evaluate(), trainer.evaluate()):
        assert found.metrics == pytest.approx({"count": 40, "share": float(Y.double().mean()), "at once": at_once})
        assert found.accuracy == 40
    assert found.averaged == bool(trainer.notices.texts) == (at_once < 40)


@pytest.mark.parametrize("metric", [None, lambda *_: 1])
def test_perplexity_counts_each_token_alike_without_padding_or_smoothing(metric):
    torch.manual_seed(0)
    model, tokens, labels = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 9)), *torch.randint(9, (2, 4, 6))
    labels[:2, 1:] = -100
    scorer = Scorer(lambda out, y: cross_entropy(out.mT, y, label_smoothing=0.3), metric, vocabulary(model))
    for part in (slice(2), slice(2, 4)):
        scorer.add(model, tokens[part], labels[part], 2)
    expected = cross_entropy(model(tokens).mT, labels).exp().item()
    assert scorer.result().metrics["perplexity"] == pytest.approx(expected, rel=1e-5)
    assert not vocabulary(net())
