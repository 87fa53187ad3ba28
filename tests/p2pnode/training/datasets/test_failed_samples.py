"""An error in a data set names the sample by its index in the user's own data set, also behind subsets."""

import random
import re
from contextlib import nullcontext

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, SubsetRandomSampler, get_worker_info

from p2pnode.errors import UserCodeError
from p2pnode.extensions.user_code import describe_error
from p2pnode.training.datasets.read_ahead import ReadAhead
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.differential_privacy.isolation import withheld_errors


class Scans(Dataset):
    def __init__(self, damaged):
        self.damaged = damaged

    def __len__(self):
        return 40

    def __getitem__(self, index):
        if index == self.damaged:
            raise OSError("truncated")
        return torch.ones(2), int(index)


class Batched(Scans):
    def __getitems__(self, indices):
        return [self[index] for index in indices]


def wrapped(data, draw):
    order = draw.sample(range(len(data)), len(data))
    return Subset(data, draw.choice([order, torch.tensor(order)]))


@pytest.mark.parametrize("seed", range(30))
def test_error_names_the_index_in_the_users_own_data_set(seed):
    draw = random.Random(seed)
    data = own = Scans(draw.randrange(40))
    for _ in range(draw.randrange(4)):
        data = wrapped(data, draw)
    order = draw.sample(range(len(data)), len(data))
    samples = Samples(draw.choice([data, DataLoader(data, 8, sampler=SubsetRandomSampler(order))]), "test")
    with pytest.raises(OSError, match="truncated") as caught:
        samples.take(torch.tensor(order))
    [note] = caught.value.__notes__
    assert re.search(rf"sample {own.damaged} of {type(own).__name__}\b.*\(test;", note)
    assert caught.traceback[-1].name == "__getitem__"


def test_data_set_that_reads_whole_batches_gets_all_their_samples_named():
    with pytest.raises(OSError, match=r"(?s)truncated.*the samples 4, 5, 6 of Batched"):
        Samples(Batched(5)).take(torch.arange(4, 7))


def test_batch_that_cannot_be_joined_names_its_samples_in_order():
    data = Subset([(torch.ones(2 + (index == 7)), 0) for index in range(9)], [8, 7, 3])
    with pytest.raises(RuntimeError, match=r"(?s)entry 1.*the samples 8, 7, 3 of list"):
        Samples(data).take(torch.arange(3))


def test_private_training_names_the_sample_and_withholds_the_message():
    with pytest.raises(UserCodeError, match="sample 5 of Scans") as caught, withheld_errors():
        Samples(Scans(5)).take(torch.tensor([5]))
    assert "truncated" not in str(caught.value)


class OpenedByWorkers(Scans):
    def __getitem__(self, index):
        if get_worker_info() is None:
            raise ValueError("not open")
        return super().__getitem__(index)


@pytest.mark.long
@pytest.mark.parametrize("kind", [Scans, OpenedByWorkers])
def test_error_in_a_worker_names_the_sample_once(kind):
    samples = Samples(DataLoader(kind(5), 8, num_workers=1))
    ahead = ReadAhead(samples, lambda _: torch.arange(8), 1, lambda _: nullcontext(), None, print)
    with pytest.raises((OSError, ValueError)) as caught:
        ahead.batch(0)
    assert len(re.findall("truncated.*?sample 5 of", said := describe_error(caught.value))) == 1, said
