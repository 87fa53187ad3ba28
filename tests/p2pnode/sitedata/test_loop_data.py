import json
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.sitedata.loop_data import LoopData
from p2pnode.sitedata.spot_check import keep_split
from tests.p2pnode.sitedata import test_own_data
from tests.p2pnode.sitedata.test_own_data import X, Y, checked, frame, net, spoiled
from tests.raising import raises

pytestmark = pytest.mark.long


init = test_own_data.init


def train(home, x, y):
    model = net()
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    with p2pnode.attach(model, sgd, home.path, data=x) as network:
        while not network.finished:
            sgd.zero_grad()
            cross_entropy(model(network.scaler(x)), y).backward()
            sgd.step()
    return model, network.scaler


def test_loops_get_the_common_statistics_also_after_a_restart(init):
    homes, raw = init("--standardize", "--steps=5"), 1000 + 50 * spoiled()
    with ThreadPoolExecutor() as pool:
        (model, scaler), (_, other) = pool.map(lambda i: train(homes[i], raw[i == Y], Y[i == Y]), (0, 1))
    assert scaler == other
    assert (model(scaler(raw)).argmax(1) == Y).float().mean() > 0.9
    homes[0].data.unlink()
    homes[0].config.write_text(homes[0].config.read_text() + "shutdown_grace_s = 0.0\n")
    assert train(homes[0], raw, Y)[1] == scaler


def test_loop_that_ignores_the_common_statistics_is_refused(init):
    def ignore(home):
        sgd = torch.optim.SGD((model := net()).parameters())
        with raises("attach.scaler-unused"), p2pnode.attach(model, sgd, home.path, data=X):
            sgd.step()

    with ThreadPoolExecutor() as pool:
        list(pool.map(ignore, init("--standardize", "--steps=5")))


def test_loop_whose_data_do_not_fit_is_refused(init):
    home, _ = init("--columns=a,b,c", "--recipe=consensus")
    for data, code, named in (
        (None, "data.missing", None),
        (frame("acb")[0], "data.names-mismatch", "number 1 .*'c' here.*'b' there"),
        (frame(x=spoiled()), "data.non-finite", "NaN in row 20, column 'b'"),
    ):
        with raises(code, match=named):
            train(home, data, Y)


def peers_of(home, data, personal=False):
    return (
        LoopData(data).at_site(home, Genesis.load(home.genesis), NodeConfig.load(home.config), personal=personal).peers
    )


def test_each_form_of_data_has_the_size_that_a_task_states(init):
    home, _ = init()
    x = 256 * X
    forms = {
        "tensor": x,
        "arrays": (x.double().numpy(), Y.numpy()),
        "frame": frame(x=x),
        "halves": (x.half(), Y),
        "mappings": [{"labels": 0.5, "x": row} for row in x],
        "other keys first": [{"id": 3, "salary": 65000.0, "x": row} for row in x],
        "nested mappings": [({"labels": row / 1000, "x": row}, row, 0) for row in x],
        "unequal shapes": [(row.repeat(1 + i % 3), 0) for i, row in enumerate(x)],
        "tensors with workers": DataLoader(TensorDataset(x, Y), 4, num_workers=1),
        "sampler": DataLoader(TensorDataset(torch.cat([1e6 * X, x]), Y.repeat(2)), 4, sampler=range(120, 240)),
        "collated": DataLoader(list(X), 4, collate_fn=lambda rows: (256 * default_collate(rows), Y[: len(rows)])),
    }
    assert checked(home, (x, Y)).site.peers.own.magnitude == 8
    assert {name: peers_of(home, data).own.magnitude for name, data in forms.items()} == dict.fromkeys(forms, 8)


def test_integers_labels_and_unreadable_samples_have_no_size(init):
    home, _ = init()
    pixels = (50 * X.abs()).byte()
    forms = {
        "pixels": (pixels, Y.float()),
        "labels in the middle": TensorDataset(pixels, Y.float(), Y),
        "tokens": {"labels": Y.float(), "input_ids": pixels.long()},
        "target first": TensorDataset(Y.float(), X),
        "targets after an index": TensorDataset(Y, X, Y),
        "unknown key": [{"salaries": row} for row in X],
        "targets after an unknown key": [({"tokens": row}, row, 0) for row in X],
        "targets after a text": [("a question", row, 0) for row in X],
        "coordinates as labels": [{"x": row, "y": row, "image": row} for row in X],
        "zeros": 0 * X,
        "objects": [object()] * 5,
        "workers": DataLoader(list(X), 4, num_workers=1),
    }
    assert [name for name, data in forms.items() if peers_of(home, data).own.document] == []
    assert checked(home, forms["tokens"]).site.peers.own.document is None
    assert peers_of(home, X, personal=True).own.document is None


@pytest.mark.parametrize("option", ["--standardize", "--privacy=3"])
def test_no_size_is_sent_with_common_statistics_or_privacy(init, option):
    assert peers_of(init(option)[0], X).own.document is None


def test_sites_with_other_contrast_and_classes_get_no_warning(init):
    home, _ = init()
    for unit in np.geomspace(1, 2, 8):
        dim, bright = peers_of(home, 0.7 * unit * X[Y == 0]), peers_of(home, 1.4 * unit * X[Y == 1])
        assert dim.hear("b", bright.own.document, training=False) is None


class Augmented(Dataset):
    def __init__(self):
        self.held = random.Random(0), np.random.default_rng(0), np.random.RandomState(0)
        self.of_torch, self.stateless = torch.Generator().manual_seed(0), random.SystemRandom()

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        noise = sum(each.random() for each in (*self.held, random, np.random))
        return X[index] + noise + torch.rand(3) + torch.rand(3, generator=self.of_torch), Y[index]


def test_loop_draws_the_same_batches_after_its_data_were_checked(init):
    home, _ = init()

    def epoch(shown):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)
        loader = DataLoader(Augmented(), 8, shuffle=True, generator=torch.Generator().manual_seed(0))
        assert not shown or peers_of(home, loader).own.magnitude == 2
        return torch.cat([x for x, _ in loader])

    assert torch.equal(epoch(shown=True), epoch(shown=False))


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_script_with_other_units_is_named_at_its_peer(init, recipe):
    def findings(home, x):
        model = net()
        sgd = torch.optim.SGD(model.parameters(), 1e-4)
        with p2pnode.attach(model, sgd, home.path, data=x) as network:
            while not network.finished:
                sgd.zero_grad()
                cross_entropy(model(x), Y).backward()
                sgd.step()
        return [one["text"] for one in json.loads(home.result.read_text())["findings"] if one["code"] == "run.data"]

    with ThreadPoolExecutor() as pool:
        found, _ = pool.map(findings, init(f"--recipe={recipe}", "--steps=2"), (X, 255 * X))
    assert found == ["the features of b are about 260 in size, and those of this site about 1"]


@pytest.mark.parametrize("form", [lambda rows: X[rows], lambda rows: Subset(TensorDataset(X, Y), rows)])
def test_restarted_script_may_reorder_and_add_rows_but_not_lose_any(init, form):
    def start(rows):
        data = LoopData(form([*rows]))
        site = data.at_site(home, Genesis.load(home.genesis), NodeConfig.load(home.config), personal=False)
        keep_split(home, "ab", len(data), site.digest, site.marks(), has_trained=True)

    home, _ = init()
    for rows in range(10), reversed(range(10)), range(12):
        start(rows)
    with raises("data.split-changed"):
        start(range(1, 14))


def test_restart_is_refused_if_a_subset_of_data_on_demand_has_grown(init):
    class OnDemand(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index], Y[index]

    def start(rows):
        data = LoopData(Subset(OnDemand(), [*rows]))
        site = data.at_site(home, Genesis.load(home.genesis), NodeConfig.load(home.config), personal=False)
        keep_split(home, "ab", len(data), site.digest, site.marks(), has_trained=True, is_part=site.is_part)

    home, _ = init()
    start(range(10))
    start(reversed(range(10)))
    with raises("data.split-changed"):
        start(range(1, 14))
