"""Gives each command that writes to a named path unrelated files of many kinds, and then its own earlier output."""

import asyncio
import io
import random
import shutil

import pyarrow as pa
import pytest
import torch
from openpyxl import Workbook
from pyarrow import parquet
from safetensors.torch import save

from p2pnode import taggants
from p2pnode.config.site.home import Home
from tests.loopback import free_ports
from tests.raising import raises
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long

WRITERS = {
    "out.safetensors": ("export", "n/a", "{}"),
    "out.onnx": ("export", "n/a", "{}", "--format=onnx"),
    "out.html": ("report", "n/a", "--out={}"),
    "table1.csv": ("report", "n/a", "--csv={}"),
    "terms.csv": ("estimates", "n/a", "--csv", "{}"),
    **{
        f"out.{suffix}": ("predict", "out.safetensors", "a.csv", "--out={}")
        for suffix in ("csv", "tsv", "xlsx", "parquet")
    },
}

EXPERIMENT = """
name = "tiny"
[base]
task = "digits"
nodes = 4
byzantine = 0
steps = 2
"""


def unrelated(seed):
    """Returns the contents of files that a user may have, some of which look much like an output."""
    chance, book, sheets, columns = random.Random(seed), Workbook(), io.BytesIO(), io.BytesIO()
    book.active.append(["row", "age"])
    book.save(sheets)
    parquet.write_table(pa.table({"row": [1], "age": [chance.random()]}), columns)
    return [
        chance.randbytes(chance.randrange(1, 200)),
        f"row,age\n1,{chance.random()}\n".encode("utf-8-sig"),
        b'{"version": 1, "text": "my notes"}\n',
        b"<!doctype html><title>My report</title>",
        sheets.getvalue(),
        columns.getvalue(),
        save({"features": torch.ones(2, 2), "labels": torch.ones(2)}, {"format": "pt", "network": "mine"}),
    ]


def assert_kept(call, file, *command, contents=None):
    for content in contents or unrelated(file.name):
        file.write_bytes(content)
        status, _, error = call(*command)
        assert (status, file.read_bytes()) == (2, content), (command, error)
        assert "another kind of file" in " ".join(error.split())
    file.unlink()


def test_results_of_a_site_replace_only_their_own_kind(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chance = random.Random(0)
    rows = "".join(f"{(x := chance.gauss()):.2f},{int(x + chance.gauss() > 0)}\n" for _ in range(200))
    (tmp_path / "a.csv").write_text(f"x,y\n{rows}")
    assert call("init", "n", f"--address=a=127.0.0.1:{free_ports(1)[0]}", "--table=a.csv", "--target=y")[0] == 0
    asyncio.run(run_homes([home := Home(tmp_path / "n/a")]))
    for name, words in WRITERS.items():
        command, neighbour = [word.format(name) for word in words], tmp_path / f"{name}.new"
        assert_kept(call, tmp_path / name, *command, contents=[*unrelated(name), home.checkpoint.read_bytes()])
        neighbour.write_text("mine")
        for _ in range(2):
            status, _, error = call(*command)
            assert status == 0, error
        assert neighbour.read_text() == "mine"


def test_new_network_and_new_home_keep_the_files_in_their_folder(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (home := Home(tmp_path / "a")).path.mkdir()
    keygen = "keygen", "a", "--address=127.0.0.1:7000"
    for file in (home.config, home.certificate, home.member_card):
        assert_kept(call, file, *keygen)
    assert call(*keygen)[0] == 0
    (tmp_path / "overwriting.py").write_text("import torch\nmodel = lambda: torch.nn.Linear(2, 2)\n")
    new = "genesis", "new", home.member_card, "--f=0", "--task=overwriting.py:model"
    assert_kept(call, tmp_path / "start.safetensors", *new, contents=unrelated(0)[:2])
    for _ in range(2):
        assert call(*new)[0] == 0
        (tmp_path / "genesis.json").unlink()


def test_experiment_keeps_other_results_and_pictures(call, tmp_path):
    (file := tmp_path / "tiny.toml").write_text(EXPERIMENT)
    (out := tmp_path / "out").mkdir()
    command = "experiment", file, "--out", out, "--workers=1", "--json"
    for name in ("results.jsonl", "heatmap.png", "curves.png"):
        assert_kept(call, out / name, *command)
    for _ in range(2):
        assert call(*command)[0] == 0
        assert (out / "curves.png").exists()
        (out / "results.jsonl").unlink()


def test_signed_data_and_their_keys_replace_only_their_own_kind(call, tmp_path):
    out, file = tmp_path / "signed", tmp_path / "keys"
    command = "taggants", "sign", "digits", "--out", out, "--keys", file
    assert_kept(call, out, *command)
    for name in ("first", "second"):
        assert call(*command)[0] == 0
        shutil.move(file, tmp_path / name)
    keys = taggants.Keys.read(tmp_path / "first")
    keys.write(tmp_path / "second")
    with raises("file.exists"):
        keys.write(out)
