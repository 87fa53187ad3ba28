"""`export --format onnx` writes a home's model, and the other commands say what to do with the file."""

import asyncio
import hashlib
import json
import shutil

import numpy as np
import onnx
import pytest
import torch
from safetensors.torch import load_file

from p2pnode.config.site.home import Home
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.testbed.testnet.provider import free_ports
from p2pnode.training.tasks.user_task import built_own
from tests.onnx_runs import run
from tests.own_code import found_own, written
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    return f"{written(tmp_path_factory.mktemp('code'), 'code_for_onnx')}:task"


@pytest.fixture(scope="module")
def home(code, tmp_path_factory):
    _, homes = found_own(tmp_path_factory.mktemp("net") / "net", 1, code, steps=3, shutdown_grace_s=0.1)
    asyncio.run(run_homes(homes))
    return homes[0]


def test_table_model_names_the_export_that_the_certificate_covers(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.csv").write_text("x,y\n" + "".join(f"{i % 17 / 2},{int(i % 17 > 7)}\n" for i in range(60)))
    address = f"--address=a=127.0.0.1:{free_ports(1)[0]}"
    assert call("init", "n", address, "--table=a.csv", "--target=y", "--steps=2")[0] == 0
    asyncio.run(run_homes([Home(tmp_path / "n/a")]))

    code, _, warning = call("export", "n/a", "model.onnx")
    assert (code, "warning" in warning, "add --format onnx" in warning) == (0, True, True)
    source, expected = (tmp_path / "model.onnx").read_bytes(), TableModel.load(tmp_path / "model.onnx")
    assert call("predict", "model.onnx", "a.csv")[0] == 0

    code, shown, warning = call("export", "n/a", "model.onnx", "--format=onnx")
    assert (code, warning, "the certificate covers that export, and not this file" in shown) == (0, "", True)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.csv", "model.onnx", "model.onnx.contributions", "n"]
    metadata = {entry.key: entry.value for entry in onnx.load("model.onnx").metadata_props}
    assert metadata["source_sha256"] == hashlib.sha256(source).hexdigest()
    assert json.loads(metadata["classes"]) == ["0", "1"]
    assert json.loads(metadata["data"])["schema"]["columns"] == [{"name": "x"}]
    cells = np.array([1, np.nan, 900])
    (found,) = run((tmp_path / "model.onnx").read_bytes(), [{"x": cells}])
    np.testing.assert_allclose(found["probabilities"], expected.predict(cells[:, None]))

    for command in (
        ["verify-model", "--genesis=n/a/genesis.json"],
        ["predict", "a.csv"],
        ["coefficients"],
        ["evaluate"],
    ):
        code, _, error = call(command[0], "model.onnx", *command[1:])
        assert (code != 0, "model.onnx" in error) == (True, True)


def test_task_model_takes_any_batch_and_carries_no_paths(home, code, call, tmp_path):
    exit_code, shown, _ = call("export", home.path, out := tmp_path / "model.onnx", "--format=onnx", "--json")
    assert exit_code == 0
    assert json.loads(shown)["inputs"] == [{"name": "input", "type": "float", "shape": ["batch", 4]}]
    assert json.loads(shown)["metadata"] == {entry.key: entry.value for entry in onnx.load(out).metadata_props}
    call("export", home.path, tmp_path / "model.safetensors")
    module = built_own(code, None).factory().eval()
    module.load_state_dict(load_file(tmp_path / "model.safetensors"))
    features = torch.randn(50, 4, generator=torch.Generator().manual_seed(1))
    (found,) = run(out.read_bytes(), [{"input": features.numpy()}])
    np.testing.assert_allclose(found["output"], module(features).detach(), atol=1e-5)
    assert b"code_for_onnx.py" not in out.read_bytes()


@pytest.mark.nightly
def test_graph_that_would_hold_the_sites_rows_is_refused(call, tmp_path):
    file = written(tmp_path, "code_with_neighbours")
    text = file.read_text().replace("    def forward", "        self.rows = data().tensors[0]\n\n    def forward")
    file.write_text(text.replace("self.layers(x)", "self.layers(x) + (x @ self.rows.T).amax(1, True)"))
    _, homes = found_own(tmp_path / "net", 1, f"{file}:task", steps=3, shutdown_grace_s=0.1)
    asyncio.run(run_homes(homes))
    exit_code, _, err = call("export", homes[0].path, out := tmp_path / "model.onnx", "--format=onnx")
    assert (exit_code, "holds records" in err, out.exists()) == (2, True, False)


def test_model_of_a_script_is_refused_with_the_way(home, call, tmp_path):
    copy = Home(shutil.copytree(home.path, tmp_path / "home"))
    lines = copy.config.read_text().splitlines()
    copy.config.write_text("\n".join(line for line in lines if not line.startswith("task")))
    code, _, error = call("export", copy.path, tmp_path / "model.onnx", "--format=onnx")
    assert (code, "name='net'" in error, "torch.onnx.export" in error) == (2, True, True)


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [(["folder/"], "name a file"), (["m.onnx", "--compact"], "leave out --compact"), (["m.onnx"], '".[onnx]"')],
)
def test_impossible_export_is_refused_before_it_writes(home, call, tmp_path, monkeypatch, arguments, remedy):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pnode.export.onnx_export.find_spec", lambda _: None)
    code, _, error = call("export", home.path, *arguments, "--format=onnx")
    assert (code, remedy in error, list(tmp_path.iterdir())) == (2, True, [])
