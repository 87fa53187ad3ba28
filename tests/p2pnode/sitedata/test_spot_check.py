import random

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset

import p2pnode
from p2pnode.sitedata.spot_check import spot_check
from p2pnode.training.datasets.samples import Samples
from tests.loops import a_model, homes_for

DATA = TensorDataset(torch.rand(100, 4) * 9, torch.rand(100, 1))


class Rows(Dataset):
    def __init__(self, rows, noise=random.random):
        self.rows, self.noise = rows, noise

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return {"x": DATA[self.rows[index]][0] + self.noise(), "labels": 0}


FORMS = {
    "subset": lambda rows: Subset(DATA, rows),
    "list": lambda rows: [DATA[row] for row in rows],
    "augmented": Rows,
    "sampler": lambda rows: DataLoader(DATA, 4, sampler=SubsetRandomSampler(rows)),
    "workers": lambda rows: DataLoader(Subset(DATA, rows), 4, num_workers=1),
}


def split(seed):
    return random.Random(seed).sample(range(100), 80)


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_another_split_of_the_same_size_has_another_digest(form):
    one, same, other = (spot_check(Samples(form(split(seed)))) for seed in (0, 0, 1))
    assert one == same != other


def test_own_generator_and_another_order_are_no_change():
    assert spot_check(Samples(Rows(split(0), random.Random().random))) == ""
    assert spot_check(Samples(Subset(DATA, split(0)))) == spot_check(Samples(Subset(DATA, sorted(split(0)))))


@pytest.mark.long
def test_restarted_loop_is_told_of_a_new_split_but_not_of_an_upgrade(tmp_path, monkeypatch):
    [home] = homes_for(model := a_model(), tmp_path)

    def changed(seed):
        with (
            pytest.raises(KeyboardInterrupt),
            p2pnode.attach(model, None, home.path, data=FORMS["sampler"](split(seed))),
        ):
            raise KeyboardInterrupt
        return "data have changed" in home.log.read_text()

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("p2pnode.sitedata.loop_data.spot_check", lambda *_, **__: "")
        changed(0)
    assert [changed(0), changed(0), changed(1)] == [False, False, True]
