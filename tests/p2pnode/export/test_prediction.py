"""`p2pnode.predict` gives what a plain loop over n+1 modules gives, and refuses to guess what their outputs mean."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.leave_one_out import without
from p2pnode.errors import ConfigError
from p2pnode.export.prediction import BUILT_IN
from p2pnode.export.support import range_of, support_of
from p2pnode.node.final_weights.set_labels import SetLabel, set_metadata
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.parameters import weights
from p2pnode.training.tasks import task
from tests.model_sets import network, write_set, write_signed
from tests.raising import raises

pytestmark = pytest.mark.long


MAIN = network()
X = 3 * torch.randn(40, 4, generator=torch.Generator().manual_seed(0))


def plain_support(probabilities):
    """Returns (answer, support, alarm, site) of each sample, from each model's rows. The main model's name is ""."""
    found = []
    for sample, row in enumerate(probabilities[""]):
        answer = list(row).index(max(row))
        support, site = min((rows[sample][answer], name) for name, rows in probabilities.items() if name)
        found.append((answer, support, support < 0.2, site if support < 0.2 else ""))
    return found


def assert_same(found, probabilities):
    answer, support, alarm, site = zip(*plain_support(probabilities), strict=True)
    assert (tuple(found.answer), tuple(found.alarm), tuple(found.rests_on)) == (answer, alarm, site)
    assert found.support.tolist() == pytest.approx(support, abs=1e-5)


def by_each(modules, function):
    with torch.no_grad():
        return {name: function(module.eval()).tolist() for name, module in modules.items()}


def net(outputs=3):
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, outputs))
    module[1].running_mean.normal_()
    return module


@pytest.fixture
def file(tmp_path):
    torch.manual_seed(0)
    return tmp_path / "m.safetensors"


@given(st.integers(0, 2**32), st.integers(2, 6), st.integers(2, 5), st.sampled_from([0.1, 1.0, 10.0]))
def test_support_and_range_are_those_of_a_plain_loop(seed, sites, classes, spread):
    random = np.random.default_rng(seed)
    tables = {name: random.dirichlet([spread] * classes, 7).round(1) for name in ("", *"abcdef"[:sites])}
    others = {name: one for name, one in tables.items() if name}
    assert_same(support_of(tables[""], others), tables)
    found = range_of(tables[""], others.values())
    assert found.lowest[3, 1] == min(one[3, 1] for one in others.values())
    assert found.highest[3, 1] == max(one[3, 1] for one in others.values())


def test_model_that_answers_nan_supports_nothing(file):
    modules = write_set(file, MAIN, net)
    nn.init.constant_(modules["c"][3].bias, math.nan)
    write_signed(
        file.with_name(f"{file.name}.leave-one-out") / "without-c.safetensors", without(MAIN, "c"), modules["c"]
    )
    assert set(p2pnode.predict(file, X, net(), outputs="logits").rests_on) == {"c"}
    assert np.isnan(p2pnode.predict(file, X, net(), outputs="numbers").lowest).all()


@pytest.mark.parametrize(
    "inputs", [X, X.double().numpy(), (X,), {"input": X}, list(X.split(7)), DataLoader(X, batch_size=9)], ids=type
)
def test_own_module_gives_the_support_and_ends_with_the_main_weights_and_its_modes(file, inputs):
    modules, module = write_set(file, MAIN, net), net()
    module[1].eval()
    found = p2pnode.predict(file, inputs, module, outputs="logits")
    assert_same(found, by_each(modules, lambda one: one(X).softmax(1)))
    assert 0 < found.alarm.sum() < len(X)
    torch.testing.assert_close(module.state_dict(), modules[""].state_dict(), rtol=0, atol=0)
    assert [layer.training for layer in module.modules()] == [True, True, False, True, True]


def test_module_has_the_main_weights_after_a_failure_in_another_model(file):
    modules, module, calls = write_set(file, MAIN, net), net(), iter(range(2))
    with pytest.raises(ZeroDivisionError):
        p2pnode.predict(file, X, module, outputs="logits", forward=lambda one, x: one(x) * (1 / (1 - next(calls))))
    torch.testing.assert_close(module.state_dict(), modules[""].state_dict(), rtol=0, atol=0)
    assert module.training


def test_all_models_get_the_same_samples_from_a_shuffling_loader_and_a_module_that_changes_them(file):
    modules, seen = write_set(file, MAIN, net), []

    def forward(module, batch):
        seen.extend(batch[1].tolist())
        return SimpleNamespace(logits=module(batch[0].mul_(2)))

    loader = DataLoader(TensorDataset(X, torch.arange(len(X))), batch_size=16, shuffle=True)
    found = p2pnode.predict(file, loader, net(), outputs="logits", forward=forward)
    assert_same(found, by_each(modules, lambda one: one(2 * X[seen[: len(X)]]).softmax(1)))


def test_autocast_of_the_caller_keeps_no_weights_of_the_former_model(file):
    modules = write_set(file, MAIN, lambda: nn.Linear(4, 3))
    with torch.autocast("cpu"):
        found = p2pnode.predict(file, X, nn.Linear(4, 3), outputs="logits")
        assert_same(found, by_each(modules, lambda one: one(X).double().softmax(1)))


@pytest.mark.parametrize(
    ("width", "outputs", "forward"),
    [
        (1, "logits", None),
        (1, "logits", lambda module, x: module(x)[:, 0]),
        (1, "probabilities", lambda module, x: module(x).sigmoid()),
        (3, "probabilities", lambda module, x: module(x).softmax(1)),
        (3, "logits", lambda module, x: {"logits": module(x).log_softmax(1)}),
    ],
)
def test_each_form_of_class_outputs_gives_the_same_support(file, width, outputs, forward):
    modules = write_set(file, MAIN, lambda: net(width))
    expected = by_each(modules, lambda one: nn.functional.pad(one(X), (int(width == 1), 0)).softmax(1))
    assert_same(p2pnode.predict(file, X, net(width), outputs=outputs, forward=forward), expected)


def test_numbers_get_the_range_of_the_models_without_a_site(file):
    main, *others = by_each(write_set(file, MAIN, net), lambda one: one(X)).values()
    found = p2pnode.predict(file, X, net(), outputs="numbers")
    np.testing.assert_array_equal(
        [found.answer, found.lowest, found.highest], [main, np.min(others, 0), np.max(others, 0)]
    )


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"outputs": None}, "predict.outputs-not-stated"),
        ({"outputs": "classes"}, "predict.outputs-not-stated"),
        ({"outputs": "probabilities"}, "predict.unexpected-outputs"),
        ({"outputs": "probabilities", "forward": lambda m, x: m(x).sigmoid()}, "predict.unexpected-outputs"),
        ({"forward": lambda m, x: m(x).softmax(1)}, "predict.unexpected-outputs"),
        ({"forward": lambda m, x: m(x)[:, None]}, "predict.unexpected-outputs"),
        ({"forward": lambda m, x: (m(x), x)}, "predict.unexpected-outputs"),
        ({"inputs": list(X)}, "predict.unexpected-outputs"),
        ({"inputs": []}, "predict.needs-batches"),
        ({"inputs": "new.csv"}, "predict.needs-batches"),
        ({"scale": True}, "predict.cannot-scale"),
        ({"module": None}, "predict.needs-module"),
        ({"module": nn.Linear(4, 2)}, "weights.do-not-fit"),
    ],
)
def test_call_refuses_to_guess(file, arguments, code):
    write_set(file, MAIN, lambda: nn.Linear(4, 3))
    with raises(code):
        p2pnode.predict(file, **{"inputs": X, "module": nn.Linear(4, 3), "outputs": "logits"} | arguments)


def test_model_without_a_set_has_no_support(file):
    write_signed(file, network(leave_one_out=False), net())
    with raises("set.missing"):
        p2pnode.predict(file, X, net(), outputs="logits")


def test_each_model_scales_by_its_own_statistics(file):
    scalers = {name: Scaler((float(at),) * 4, (1.0 + at,) * 4) for at, name in enumerate(("", *"abcd"))}
    schema = DataSchema(classes=("x", "y", "z"))
    modules = write_set(file, MAIN, net, lambda name: data_metadata(schema, scalers[name]))
    with raises("predict.scale-not-stated"):
        p2pnode.predict(file, X, net(), outputs="logits")
    expected = {name: one.eval()(scalers[name](X)).softmax(1).tolist() for name, one in modules.items()}
    for inputs in (X, X.numpy()):
        assert_same(found := p2pnode.predict(file, inputs, net(), outputs="logits", scale=True), expected)
    assert found.classes == ("x", "y", "z")


def test_compact_files_need_the_same_frozen_base(file):
    def make(seed=0):
        frozen = torch.randn(2**16, 4, generator=torch.Generator().manual_seed(seed))
        return nn.Sequential(nn.Embedding.from_pretrained(frozen), nn.Linear(4, 3))

    modules, tokens = write_set(file, MAIN, make, base={"0.weight"}), torch.arange(20)
    assert weights.BASE in weights.read_metadata(file)
    expected = by_each(modules, lambda one: one(tokens).softmax(1))
    assert_same(p2pnode.predict(file, tokens, make(), outputs="logits"), expected)
    with raises("weights.other-frozen-base"):
        p2pnode.predict(file, tokens, make(seed=1), outputs="logits")


def test_built_in_task_needs_no_module(file):
    modules, images = write_set(file, network("digits"), task.digits_network), 9 * torch.randn(600, 64)
    assert_same(p2pnode.predict(file, images), by_each(modules, lambda one: one(images).softmax(1)))
    with raises("predict.needless-argument"):
        p2pnode.predict(file, images, outputs="numbers")
    for wrong in (images[0], images[:, :5], images.byte(), images.tolist()):
        with raises("predict.needs-batches"):
            p2pnode.predict(file, wrong)


def test_every_built_in_task_has_its_own_model(monkeypatch):
    monkeypatch.setattr(task, "load", lambda *_: (None, None))
    assert {name: build(None).factory for name, build in task.BUILDERS.items()} == {
        name: factory for name, (factory, _) in BUILT_IN.items()
    }


LABELLED = set_metadata(without(MAIN, "b")) | {"network": "1" * 64}


@given(st.dictionaries(st.sampled_from(sorted(LABELLED)), st.none() | st.text("ab,z\n0", max_size=9)))
def test_label_is_read_as_written_or_refused(changed):
    metadata = {name: value for name, value in (LABELLED | changed).items() if value is not None}
    try:
        label = SetLabel.of(metadata, "file")
    except ConfigError:
        assert changed
    else:
        assert (label and label.left_out) == metadata.get("left_out")
        assert (label and ",".join(label.leave_one_out)) == metadata.get("leave_one_out")
        assert label is None or label.left_out in (None, *label.leave_one_out)
