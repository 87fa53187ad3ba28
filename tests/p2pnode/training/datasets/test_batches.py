"""Batches train in the form that people give them, as in a plain PyTorch loop."""

from collections import UserDict

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from p2pnode.config.genesis import Training
from p2pnode.training.datasets.partition import Stream, batch, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises

GENERATOR = torch.default_generator  # a library's file may name it, too
SCHEDULE = Training(steps=5, local_batch=8, momentum=0.9, lr=0.1)
LABELS = torch.arange(40) % 2
WORDS = [torch.arange(1 + number % 5) + 5 * label for number, label in enumerate(LABELS.tolist())]
PADDED = nn.utils.rnn.pad_sequence(WORDS, batch_first=True, padding_value=10)


class Words(nn.Module):
    """Says of which kind some words are."""

    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.EmbeddingBag(11, 4, padding_idx=10), nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 2))

    def forward(self, words, offsets=None):
        return self.head(self.embed(words, offsets))


class Joined(nn.Module):
    """Takes the whole batch."""

    def __init__(self):
        super().__init__()
        self.inner = Words()

    def forward(self, batch):
        return self.inner(batch.words, batch.offsets)


class Graph:
    """Moves to a device as tensors do."""

    def __init__(self, words, offsets, labels):
        self.words, self.offsets, self.labels = words, offsets, labels

    def to(self, device):
        return Graph(*(each.to(device) for each in vars(self).values()))


class Encoding(UserDict):
    """A mapping that cannot be made from keyword arguments."""

    def __init__(self, data=None):
        super().__init__(data)


def ragged(samples):
    words, labels = zip(*samples, strict=True)
    offsets = torch.tensor([0, *map(len, words[:-1])]).cumsum(0)
    return torch.cat(words), offsets, torch.stack(labels)


SAMPLES = list(zip(WORDS, LABELS, strict=True))
NAMED = [{"words": words, "labels": label} for words, label in zip(PADDED, LABELS, strict=True)]


class Named(Words):
    def forward(self, words, labels):
        logits = super().forward(words)
        return {"loss": cross_entropy(logits, labels), "logits": logits}


FORMS = {
    "pair": (Words, TensorDataset(PADDED, LABELS), cross_entropy),
    "ragged": (Words, DataLoader(SAMPLES, collate_fn=ragged), cross_entropy),
    "object": (
        Joined,
        DataLoader(SAMPLES, collate_fn=lambda samples: Graph(*ragged(samples))),
        lambda outputs, batch: cross_entropy(outputs, batch.labels),
    ),
    "mapping": (
        Named,
        DataLoader(NAMED, collate_fn=lambda samples: Encoding(torch.utils.data.default_collate(samples))),
        lambda outputs, batch: outputs["loss"],
    ),
}


def called(model, batch):
    """The outputs and the labels, as a plain loop writes it for each form."""
    match batch:
        case [words, labels]:
            return model(words), labels
        case [words, offsets, labels]:
            return model(words, offsets), labels
        case Graph():
            return model(batch), batch
    return model(batch["words"], batch["labels"]), batch


@pytest.mark.long
@pytest.mark.parametrize(("factory", "data", "loss"), FORMS.values(), ids=FORMS)
def test_a_node_alone_trains_as_a_plain_loop(factory, data, loss):
    trainer = Trainer(make_task("words", factory, data, loss), torch.arange(40), 3, 0, SCHEDULE, device="cpu")
    model = factory()
    model.load_state_dict(trainer.module.state_dict())
    optimiser = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    order = [batch(40, 8, 3, 0, t).tolist() for t in range(SCHEDULE.steps)]
    collate = data.collate_fn if isinstance(data, DataLoader) else None
    loader = DataLoader(getattr(data, "dataset", data), batch_sampler=order, collate_fn=collate)
    for t, drawn in enumerate(loader):
        with seeded(seed_sequence(3, Stream.LAYERS, 0, t), torch.device("cpu")):
            value = loss(*called(model, drawn))
        optimiser.zero_grad()
        value.backward()
        optimiser.step()
        trainer.adopt(trainer.step(t))
        assert trainer.batch_loss == pytest.approx(value.item(), rel=1e-5)
    torch.testing.assert_close(trainer.vector, nn.utils.parameters_to_vector(model.parameters()))
    model.eval()
    outputs, labels = called(model, ragged(SAMPLES) if collate is None else collate(list(loader.dataset)))
    assert trainer.measure().loss == pytest.approx(loss(outputs, labels).item(), rel=1e-5)


def test_only_batches_with_a_row_per_sample_are_split():
    factory, data, loss = FORMS["ragged"]
    task = make_task("words", factory, data, loss)
    split = Trainer(task, torch.arange(40), 3, 0, SCHEDULE, device="cpu", micro_batches=2)
    with raises("data.batch-not-splittable"):
        split.step(0)


def test_unknown_arguments_are_explained():
    data = [{"image": words, "label": label} for words, label in zip(PADDED, LABELS, strict=True)]
    task = make_task("words", Words, data, cross_entropy)
    with pytest.raises(TypeError) as caught:
        Trainer(task, torch.arange(40), 3, 0, SCHEDULE, device="cpu").step(0)
    assert "called the model with arguments image, label" in caught.value.__notes__[0]
