"""Sites of `fit` and of tables balance for the shares of the whole network, and skewed ones learn of the option."""

import asyncio

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode import fit_async
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import Home
from p2pnode.export.trained_model import export_from_home
from p2pnode.sitedata.label_skew import EQUAL_SHARES, skew_notes
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.testbed.testnet.provider import free_ports
from p2pnode.training.datasets.samples import Samples
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long


ILL = {"a": 0, "b": 32}
"""Of 800 patients at each site: 2 % of all."""


def patients(site):
    ill = np.arange(800) < ILL[site]
    return np.random.default_rng(ILL[site]).normal(1.5 * ill)[:, None], ill


@pytest.fixture
def init(call, tmp_path):
    (tmp_path / "one_logit.py").write_text("import torch\ndef net(): return torch.nn.Linear(1, 1)")
    for site in ILL:
        rows = [f"{marker:.2f},{'yes' if ill else 'no'}" for (marker,), ill in zip(*patients(site), strict=True)]
        (tmp_path / f"{site}.csv").write_text("\n".join(["marker,ill", *rows]))

    def run(*options, tables=False, fails=False):
        data = [f"--table={tmp_path}/{site}.csv" for site in ILL] + ["--target=ill"]
        addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in zip(ILL, free_ports(2), strict=True)]
        task = data if tables else [f"--task={tmp_path}/one_logit.py:net"]
        code, _, err = call("init", tmp_path / "n", *task, *addresses, *options)
        assert bool(code) == fails, err
        return " ".join(err.split()) if fails else [Home(tmp_path / "n" / name) for name in ILL]

    return run


def fitted(homes):
    async def run():
        data = [(markers, ill[:, None].astype(float)) for markers, ill in map(patients, ILL)]
        fits = [
            fit_async(nn.Linear(1, 1), own, nn.BCEWithLogitsLoss(), home.path)
            for own, home in zip(data, homes, strict=True)
        ]
        return await asyncio.wait_for(asyncio.gather(*fits), 120)

    return asyncio.run(run())


MARKERS = np.concatenate([patients(site)[0] for site in ILL])


def test_fit_with_one_logit_predicts_the_risk_of_all_sites(init):
    homes = init("--balance", "--steps=12", "--lr=0.1", "--local-batch=128")
    for one in fitted(homes):
        assert one.model(torch.tensor(MARKERS).float()).sigmoid().mean().item() == pytest.approx(0.02, rel=0.2)
        assert not one.result.data_notes


def test_exported_table_model_predicts_the_risk_of_all_sites(init, tmp_path):
    homes = init("--balance", "--steps=12", "--lr=0.5", "--no-compare", tables=True)
    asyncio.run(run_homes(homes))
    export_from_home(homes[0], tmp_path / "model.safetensors")
    assert TableModel.load(tmp_path / "model.safetensors").predict(MARKERS)[:, 1].mean() == pytest.approx(0.02, rel=0.2)


def test_sites_that_cannot_learn_the_shares_are_told(init):
    assert [one.result.data_notes for one in fitted(init("--balance", "--recipe=dsgd", "--steps=1"))] == [
        (EQUAL_SHARES,)
    ] * 2


@pytest.mark.parametrize(
    ("options", "tables", "shares", "told"),
    [
        ([], False, None, None),
        (["--balance"], False, "agreed", "exact number"),
        (["--balance", "--class-shares=equal"], False, "equal", None),
        (["--balance", "--class-shares=98,2"], False, (98, 2), "that it states"),
        (["--balance", "--recipe=dsgd"], True, (0.98, 0.02), "that it states"),
    ],
)
def test_owner_is_told_of_all_counts_that_leave(init, options, tables, shares, told):
    genesis = Genesis.load(init(*options, tables=tables)[0].genesis)
    texts = [one.text for one in disclosures(genesis) if one.topic == "labels"]
    assert genesis.training.class_shares == (pytest.approx(shares, rel=0.1) if tables else shares)
    assert [told in text for text in texts] == [True] * bool(told)
    assert ("balance" in genesis.text) == bool(options)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--balance", "--privacy=3"], "the noise of --privacy does not cover"),
        (["--class-shares=1,2"], "add --balance"),
        (["--balance", "--class-shares=1,x"], "not a list of numbers"),
        (["--balance", "--class-shares=1,0"], "a number above 0 for each class"),
        (["--balance", "--class-shares=1,nan"], "a number above 0 for each class"),
        (["--balance", "--class-shares=1,2,3", "--classes=no,yes"], "another number of classes"),
        (["--balance", "--class-shares=agreed", "--recipe=dsgd"], "cannot agree"),
    ],
)
def test_settings_that_cannot_hold_are_refused(init, options, error):
    assert error in init(*options, fails=True)


def test_only_a_site_with_skewed_classes_is_told_of_the_option(init):
    genesis = Genesis.load(init()[0].genesis)

    def notes(labels, classes=0, f=1, script=False, **training):
        changed = genesis.model_copy(update={"f": f, "training": genesis.training.model_copy(update=training)})
        return skew_notes(changed, Samples((torch.zeros(len(labels), 1), labels)), classes, script=script)

    even = torch.arange(300) % 3
    for script in (False, True):
        (note,) = notes(even, 10, script=script)
        assert ("--balance" in note, "p2pnode.balance(labels)" in note) == (not script, script)
    assert notes(even) == notes(torch.rand(300)) == notes(even[:20], 10) == []
    assert notes(even, 10, balance=True) == notes(even, 10, privacy=1.0) == notes(even, 10, f=0) == []
