"""Homes as earlier releases left them, with small files in place of trained ones."""

import json
from contextlib import closing

import numpy as np
from safetensors.numpy import save

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.storage.homes.run_files import files_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.signer import DurableSigner

FINAL = ("model.safetensors", "model.safetensors.certificate", "result.json")


def variant(genesis, seed, start=None):
    """Another genesis of these members; with `start`, a hexadecimal digit, one that needs initial weights."""
    model = start and {"parameters": 1, "layout": "0" * 64, "start": start * 64}
    training = {**genesis.training.model_dump(), "model": model}
    return Genesis.checked({**genesis.model_dump(), "seed": seed, "training": training}, "a genesis")


def leave_files(home, genesis, *, step=None, certified=True):
    """Write what a node leaves after `step` steps, by default all. Returns the content by name."""
    network, finished = genesis.network.hex(), step is None
    step = genesis.training.steps if finished else step
    with closing(DurableSigner(NodeKey.load(home.key), home.journal, genesis.network)) as signer:
        signer.sign(Header(genesis.network, 0, Slot(step - 1), FLOAT32, 1, bytes(32)).proposal())
        signer.flush()

    def tensors(network):
        return save({"model": np.zeros(1, np.float32)}, {"network": network, "step": str(step)})

    files = {
        "checkpoint.safetensors": tensors(genesis.first_network.hex()),
        "history.json": json.dumps({"of": network}).encode(),
        f"rounds/{0:020}-{network}": network.encode(),
    }
    if finished:
        files["result.json"] = json.dumps({"steps": step, "certified": certified or None, "of": network}).encode()
    if finished and certified:
        files["model.safetensors"] = tensors(network)
        files["model.safetensors.certificate"] = json.dumps({"network": network}).encode()
    home.rounds.mkdir(exist_ok=True)
    for earlier in home.rounds.iterdir():
        earlier.unlink()
    for name, content in files.items():
        (home.path / name).write_bytes(content)
    return files


def at_top(home):
    return {str(name): (home.path / name).read_bytes() for name in files_in(home.path)}


def contents(home):
    """The files of each run that is not deleted, by its number, wherever they are."""
    return {
        run.number: {str(name): (run.folder / name).read_bytes() for name in files_in(run.folder)}
        | {str(name): (home.path / name).read_bytes() for name in run.at_top}
        for run in Runs(home).all
        if not run.entry.deleted
    }


def only(files, names):
    return {name: files[name] for name in names}
