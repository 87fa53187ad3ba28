from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pnode
from tests.p2pnode.sitedata import test_own_data
from tests.p2pnode.sitedata.test_own_data import Y, frame, net, spoiled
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


def test_loop_whose_data_do_not_fit_is_refused(init):
    home, _ = init("--columns=a,b,c", "--recipe=consensus")
    for data, code, named in (
        (None, "data.missing", None),
        (frame("acb")[0], "data.names-mismatch", "number 1 .*'c' here.*'b' there"),
        (frame(x=spoiled()), "data.non-finite", "NaN in row 20, column 'b'"),
    ):
        with raises(code, match=named):
            train(home, data, Y)
