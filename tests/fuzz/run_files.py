"""Readers of a home's records of its runs, for `targets.py`. Each raises ConfigError for a file that it rejects."""

import json
from functools import partial

from blake3 import blake3

from p2pnode.config.site.home import Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.monitoring.history import History
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.runtime.tally import RunCounts
from p2pnode.protocols.header import Slot
from p2pnode.storage.homes.model_record import KeptScore, Model, ModelRecord
from p2pnode.storage.homes.runs import Runs
from tests.loopback import LogBook
from tests.p2pnode.config.test_genesis import GENESIS

NAMES = [member.name for member in GENESIS.members]

INDEX = {"runs": [{"number": 1, "network": "0" * 64, "began": 1}], "present": 1, "strays": {"votes": 1}}
KEPT = {"version": 1, "scores": {"4": {"loss": 0.5, "accuracy": 0.9, "samples": 7}, "8": {}}, "own": ["a"]}
_LAST = {"run": GENESIS.first_network.hex(), "at": 1.5, "status": {"step": 3}, "beyond": {}}
LAST_STATUS = {"version": 1, **_LAST, "checksum": blake3(json.dumps(_LAST).encode()).hexdigest()}
TALLY = {
    "network": GENESIS.network.hex(),
    "last": [1, 0, 0],
    "aggregated": {NAMES[0]: 2},
    "totals": {"seconds": 1.5, "phases": {"idle": 1}},
    "usage": {NAMES[1]: {"steps": [[True, 0.5]], "report": {"steps": 2, "counted": 1, "examined": 1, "weight": 9}}},
}
_EXCHANGE = {"looked": True, "distance": [1, None], "excluded": [0.5, None], "late": [], "absent": [1]}
HISTORY = {
    "members": NAMES[:2],
    "steps": [{"step": 0, "time": 1, "loss": 1, "seconds": {"idle": 1}, "exchanges": [_EXCHANGE]}],
    "measured": [{"step": 1, "time": 1, "loss": 1, "accuracy": 0.5}],
}


def samples(content):
    return lambda: [json.dumps(content).encode()]


def _home_with(path, name):
    return RunHome(path.with_name("no home"), {name: path})


def read_index(path):
    for run in Runs(_home_with(path, Home(path).run_index.name)).all:
        run.earlier_ends()


def read_kept(path):
    """The checksum of the record stops the fuzzer early, so the input is also the index of an earlier release."""
    (home := Home(path.parent)).kept.mkdir(exist_ok=True)
    (home.kept / "index.json").write_bytes(path.read_bytes())
    ModelRecord.load(home).with_model(5, Model(score=KeptScore(loss=1.0))).thinned(None).described(5)
    ModelRecord.load(_home_with(path, home.model_record.name), strict=False)


def read_last_status(path):
    if LastStatus.load(_home_with(path, Home(path).last_status.name), GENESIS) is None:
        raise ConfigError("unusable")


def _resume(name, path):
    history, log = History(NAMES, 0, GENESIS.resolved_recipe, GENESIS.f, 10), LogBook()
    tally = RunCounts(_home_with(path, name), GENESIS, history, log)
    tally.resume(1)
    tally.count(Slot(2), [0], [0])
    json.dumps([tally.totals.model_dump(), history.snapshot(), history.insight(), history.usage.report_for(1).weight])
    if log.events:
        raise ConfigError("unusable")


read_tally, read_history = partial(_resume, "tally.json"), partial(_resume, "history.json")
