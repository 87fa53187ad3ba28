import asyncio
import json
import math

import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

from p2pnode import fit_async
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata.checks import require_finite
from p2pnode.sitedata.own_data import as_exported, at_site
from p2pnode.testbed.testnet.provider import free_ports
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.user_task import make_task
from tests.loopback import LogBook
from tests.raising import raises

pytestmark = pytest.mark.long


X = torch.randn(120, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def net():
    return nn.Linear(3, 3)


def frame(order="abc", x=X):
    return pd.DataFrame(x.numpy(), columns=list("abc"))[list(order)], pd.Series(Y.numpy())


def spoiled(value=math.nan):
    x = X.clone()
    x[20, 1] = value
    return x


class Folders(Dataset):
    def __init__(self, *classes):
        self.class_to_idx = {name: number for number, name in enumerate(classes)}

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        return X[i], i % len(self.class_to_idx)


@pytest.fixture
def init(call, tmp_path):
    def run(*options):
        (tmp_path / "three_inputs.py").write_text("import torch\ndef net(): return torch.nn.Linear(3, 3)")
        addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)]
        code, _, err = call("init", tmp_path / "n", f"--task={tmp_path}/three_inputs.py:net", *addresses, *options)
        assert code == 0, err
        return [Home(tmp_path / "n" / name) for name in "ab"]

    return run


def checked(home, data, test=None, loss=cross_entropy, **settings):
    genesis = Genesis.load(home.genesis)
    config = NodeConfig.load(home.config).model_copy(update=settings)
    return at_site(make_task("net", net, data, loss, test=test), home, genesis, config, 0)


def together(*fits):
    async def run():
        return await asyncio.wait_for(asyncio.gather(*fits, return_exceptions=True), 120)

    return asyncio.run(run())


def test_columns_and_classes_are_matched_by_name(init):
    home, _ = init("--columns=a,b,c", "--classes=cat,dog,fox")
    task = checked(home, frame("cab"), frame("bca"))
    assert torch.equal(task.train.tensors[0], X)
    assert torch.equal(task.test.tensors[0], X)
    task = checked(home, DataLoader(Subset(Folders("Dog", "fox"), range(4)), 2))
    assert task.train.labels.tolist() == [1, 2, 1, 2]
    with raises("data.column-not-found", match="column 'b'"):
        checked(home, frame("ac"))
    with raises("data.features-mismatch", match=r"\(2,\).*genesis .*\(3,\)"):
        checked(home, (X[:, :2], Y))


def test_data_that_would_spoil_training_are_refused(init):
    home, _ = init()
    standard, ranged = (X - X.mean(0)) / X.std(0), (X - X.amin(0)) / (X.amax(0) - X.amin(0))
    for data, test, code, named in (
        (frame(x=spoiled()), None, "data.invalid-values", "data: .*features .*NaN in row 20, column 'b'"),
        (
            (frame(x=spoiled())[0].convert_dtypes(), frame()[1]),
            None,
            "data.invalid-values",
            "NaN in row 20, column 'b'",
        ),
        (
            (X, Y),
            list(zip(spoiled(math.inf), Y, strict=True)),
            "data.invalid-values",
            "test: .*features .*infinity in row 20, column 1",
        ),
        ((frame()[0].assign(b="text"), frame()[1]), None, "data.not-numeric", "column 'b'"),
        (Folders("cat", "fox"), Folders("cat", "dog", "fox"), "data.unknown-classes", "test: .*'dog'"),
        (ConcatDataset([Folders("cat", "fox"), Folders("fox")]), None, "data.parts-differ-in-classes", None),
        ((standard, Y), (X, Y), "data.scaled-by-site", "mean 0 and deviation 1"),
        ((standard[:90], Y[:90]), (standard[90:], Y[90:]), "data.scaled-by-site", "mean 0 and deviation 1"),
        ((ranged, Y), None, "data.scaled-by-site", "minimum 0 and maximum 1"),
    ):
        with raises(code, match=named):
            checked(home, data, test)
    for allowed in (
        checked(home, (standard, Y), own_scaling=True),
        checked(home, (X, spoiled()), loss=lambda outputs, labels: (outputs - labels.nan_to_num()).square().mean()),
    ):
        assert allowed.site.counts.trains_on == 120


def test_model_that_copes_with_one_kind_of_gap_does_not_end_the_check():
    class Filling(nn.Linear):
        def forward(self, x):
            return super().forward(x.nan_to_num(posinf=math.inf))

    def check(features, labels):
        task = make_task("net", lambda: Filling(3, 3), (features, labels), nn.functional.mse_loss)
        require_finite("data", task.train, (), task)

    late = X.clone()
    late[100, 2] = math.nan
    check(spoiled() + late, X)
    with raises("data.invalid-values", match="labels .*NaN in row 100"):
        check(spoiled(), late)
    with raises("data.invalid-values", match="features .*infinity in row 100"):
        check(spoiled() + late.nan_to_num(math.inf), X)


@pytest.mark.parametrize("row", [21, 100], ids=["same batch", "later batch"])
@pytest.mark.parametrize(
    ("harmless", "part", "column", "value", "message"),
    [
        (math.nan, 0, 1, math.inf, "features have infinity"),
        (-math.inf, 0, 1, math.inf, "features have infinity"),
        (math.nan, 0, 0, math.nan, "features have NaN"),
        (math.nan, 1, 1, math.nan, "labels have NaN"),
    ],
)
def test_refusal_names_the_gap_that_reaches_the_loss(harmless, part, column, value, message, row):
    class Filling(nn.Linear):
        def forward(self, x):
            return super().forward(torch.cat([x[:, :1], x[:, 1:].nan_to_num(0, math.inf, 0)], 1))

    data = spoiled(harmless), X.clone()
    data[part][row, column] = value
    task = make_task("net", lambda: Filling(3, 3), data, nn.functional.mse_loss)
    with raises("data.invalid-values", match=f"its {message} in row {row}, column {column}"):
        require_finite("data", task.train, (), task)


def test_node_notices_that_its_data_changed(init):
    home, _ = init()
    checked(home, (X, Y)).site.begin(LogBook())
    assert checked(home, (X, Y)).site.notes == []
    assert "have changed" in checked(home, (spoiled(5.0), Y)).site.notes[0]


def test_private_node_describes_nothing_that_depends_on_samples(init):
    assert checked(init("--privacy=3")[0], Folders("cat", "fox")).site.peers.own.document is None


def test_without_a_schema_peers_with_another_column_order_take_no_step(init, monkeypatch):
    monkeypatch.setattr("p2pnode.node.runtime.event_loop._STAY_AFTER_REFUSAL_S", 0.5)
    sites, steps = zip(init(), ("abc", "acb"), strict=True), []
    ends = together(
        *(fit_async(net(), frame(of), cross_entropy, home.path, on_step=steps.append) for home, of in sites)
    )
    assert "b has other columns (number 1 is 'b' here and 'c' there)" in str(ends[0])
    assert isinstance(ends[1], ConfigError)
    assert not steps


def test_sites_with_one_class_each_share_statistics_and_gain_by_joining(init):
    homes, raw = init("--standardize", "--steps=8"), 1000 + 50 * spoiled()
    homes[0].config.write_text(homes[0].config.read_text() + "compare = true\n")
    parts = [(raw[label == Y], Y[label == Y]) for label in (0, 1)]
    a, b = together(*(fit_async(net(), parts[i], cross_entropy, homes[i].path, test=(raw, Y)) for i in (0, 1)))
    assert a.scaler == b.scaler
    assert a.scaler.centre == pytest.approx(sum(x.nanmean(0) / 2 for x, _ in parts).tolist())
    assert (a.model(a.scaler(raw)).argmax(1) == Y).double().mean() == a.accuracy > 0.9
    assert (a.result.comparison.verdict, b.result.comparison) == ("helped", None)
    assert json.loads(homes[0].result.read_text())["comparison"]["overall"]["joined"] == a.accuracy
    exported = as_exported(make_task("net", net, (raw, Y), cross_entropy), weights.read(homes[0].model)[1], "file")
    assert torch.equal(exported.test.tensors[0], a.scaler(raw))
