import pytest
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from p2pnode.training.datasets.samples import Samples
from tests.raising import raises

pytestmark = pytest.mark.long


X, Y = torch.arange(12.0).view(6, 2), torch.tensor([0, 1, 2, 0, 1, 2])
ROWS = torch.tensor([4, 0])


class Lazy(Dataset):
    """Counts the samples read."""

    def __init__(self):
        self.read = 0

    def __len__(self):
        return 6

    def __getitem__(self, number):
        self.read += 1
        return X[number], int(Y[number])


class Many(Lazy):
    """Reads whole batches."""

    def __getitems__(self, numbers):
        return [self[number] for number in numbers]


class Endless(IterableDataset):
    def __iter__(self):
        return iter(())


def doubled(samples):
    return torch.stack([features for features, _ in samples]) * 2, torch.tensor([label for _, label in samples])


@pytest.mark.parametrize(
    "given",
    [
        (X, Y),
        (X.double().numpy(), Y.numpy()),
        TensorDataset(X, Y),
        Lazy(),
        Many(),
        Subset(TensorDataset(X, Y), range(6)),
        [(features, label) for features, label in zip(X, Y, strict=True)],
        DataLoader(TensorDataset(X, Y), batch_size=4, shuffle=True),
        DataLoader(Lazy(), batch_size=3, drop_last=True),
    ],
    ids=lambda given: type(given).__name__,
)
def test_all_forms_of_data_give_the_same_samples(given):
    samples = Samples(given)
    for changed, labels in ((samples, Y), (samples.relabelled(lambda labels: 2 - labels), 2 - Y)):
        assert len(changed) == 6
        assert torch.equal(changed.labels, labels)
        assert all(map(torch.equal, changed.take(ROWS), (X[ROWS], labels[ROWS])))


def test_samples_are_read_on_demand_with_the_loaders_collate_function():
    lazy = Lazy()
    samples = Samples(DataLoader(lazy, collate_fn=doubled))
    assert lazy.read == 0
    assert torch.equal(samples.take(ROWS)[0], 2 * X[ROWS])
    assert lazy.read == 2
    assert samples.draws
    assert not Samples((X, Y)).draws


def test_samplers_choose_the_samples_and_their_weights():
    part = Samples(DataLoader(TensorDataset(X, Y), sampler=SubsetRandomSampler([5, 1])))
    assert part.labels.tolist() == [2, 1]
    weights = [0.0, 1.0, 0.0, 3.0, 0.0, 0.0]
    weighted = Samples(DataLoader(TensorDataset(X, Y), sampler=WeightedRandomSampler(weights, 6)))
    assert weighted.weights.tolist() == weights
    assert torch.equal(weighted.labels, Y)
    assert part.weights is None


@pytest.mark.parametrize(
    ("options", "limit", "sizes"),
    [
        (None, None, [5, 1]),
        ({"batch_size": 4}, None, [4, 2]),
        ({"batch_size": 4}, 3, [3]),
        ({"batch_size": 4, "drop_last": True}, None, [4]),
        ({"batch_size": 4, "drop_last": True}, 3, [3]),
        ({"batch_size": 3, "drop_last": True}, None, [3, 3]),
    ],
)
def test_samples_come_in_the_loaders_batches(options, limit, sizes):
    samples = Samples((X, Y) if options is None else DataLoader(Lazy(), **options))
    batches = samples.batches(5, limit)
    assert [len(batch) for batch in batches] == sizes
    assert torch.cat(batches).tolist() == ([0, 3, 4] if limit == 3 else list(range(6)))[: sum(sizes)]


def test_mappings_are_features_and_labels_at_once():
    samples = Samples([{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)])
    features, labels = samples.take(ROWS)
    assert features is labels
    assert torch.equal(features["x"], X[ROWS])
    assert torch.equal(samples.labels, Y)
    assert torch.equal(samples.relabelled(lambda labels: 2 - labels).labels, 2 - Y)


@pytest.mark.parametrize(
    ("given", "code", "named"),
    [
        (Endless(), "data.not-indexable", "Endless"),
        (DataLoader(Endless()), "data.not-indexable", "Endless"),
        (iter([1]), "data.not-indexable", ""),
        (None, "data.not-indexable", "NoneType"),
        (
            DataLoader(Lazy(), sampler=WeightedRandomSampler([1.0] * 6, 6, False)),
            "data.unsupported-sampler",
            "DataLoader has a WeightedRandomSampler",
        ),
        (
            DataLoader(Lazy(), sampler=WeightedRandomSampler([1.0] * 5, 6)),
            "data.unsupported-sampler",
            "DataLoader has a WeightedRandomSampler",
        ),
        (
            DataLoader(Lazy(), sampler=DistributedSampler(Lazy(), 2, 0)),
            "data.unsupported-sampler",
            "DistributedSampler",
        ),
        (TensorDataset(X[:0], Y[:0]), "data.empty", ""),
        ([], "data.empty", ""),
        (DataLoader(Lazy(), batch_size=None), "data.loader-without-batches", "batch_size=None"),
        ({"train": Lazy(), "test": Lazy()}, "data.mapping-without-samples", "train, test"),
    ],
)
def test_unsuitable_data_is_rejected(given, code, named):
    with raises(code, match=f"^mine: .*{named}") as refusal:
        Samples(given, "mine")
    assert refusal.value.remedy


def joined(samples):
    """Ragged samples, as `nn.EmbeddingBag` takes them."""
    lengths = torch.tensor([0] + [len(words) for words, _ in samples])
    words = torch.cat([words for words, _ in samples])
    return words, lengths.cumsum(0)[:-1], torch.tensor([label for _, label in samples])


WORDS = [(torch.arange(length), length % 2) for length in (3, 1, 2)]


@pytest.mark.parametrize(
    ("given", "features", "labels"),
    [
        ((X, -X, Y), (X[ROWS], -X[ROWS]), Y[ROWS]),
        (TensorDataset(X, -X, Y), (X[ROWS], -X[ROWS]), Y[ROWS]),
        ([((x, -x), y) for x, y in zip(X, Y, strict=True)], (X[ROWS], -X[ROWS]), Y[ROWS]),
        (TensorDataset(X), X[ROWS], X[ROWS]),
        ({"x": X, "labels": Y}, {"x": X[ROWS], "labels": Y[ROWS]}, {"x": X[ROWS], "labels": Y[ROWS]}),
        (
            DataLoader(2 * WORDS, collate_fn=joined),
            (torch.tensor([0, 0, 1, 2]), torch.tensor([0, 1])),
            torch.tensor([1, 1]),
        ),
    ],
)
def test_batches_keep_the_form_that_people_gave_them(given, features, labels):
    samples = Samples(given)
    for taken, expected in zip(samples.take(ROWS), (features, labels), strict=True):
        torch.testing.assert_close(taken, expected, check_dtype=False)


def test_labels_are_needed_only_to_split_by_them():
    samples = Samples([{"x": x, "label": y} for x, y in zip(X, Y, strict=True)])
    assert torch.equal(samples.take(ROWS)[1]["label"], Y[ROWS])
    with raises("data.labels-not-found", match="dict .*alpha"):
        _ = samples.labels


@pytest.mark.parametrize(
    "labels", [torch.arange(1000) >= 700, torch.arange(1000) % 10 >= 7], ids=["sorted", "periodic"]
)
def test_limited_evaluation_sees_every_class_in_its_share(labels):
    samples = Samples((torch.zeros(1000), labels))
    rows = torch.cat(samples.batches(64, 100))
    assert (len(rows.unique()), float(labels[rows].float().mean())) == (100, pytest.approx(0.3, abs=0.03))
    assert torch.cat(samples.batches(64)).equal(torch.arange(1000))
    whole = Samples(DataLoader(list(zip(labels, labels, strict=True)), 10, num_workers=1)).batches(64)
    assert float(labels[torch.cat(whole[:20])].float().mean()) == pytest.approx(0.3, abs=0.06)
    assert torch.cat(whole).sort().values.equal(torch.arange(1000))
