"""The reader of `cohort.json`, for `targets.py`. All that it accepts must make a page and a JSON result."""

import json
from dataclasses import asdict

import numpy as np

from p2pnode.cli.inspect import site_page, study
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.sitedata import study_table
from p2pnode.sitedata.cohort import read_record
from tests.p2pnode.config.test_genesis import VALUES

_SCHEMA = {
    "statistics": "agreed",
    "target": {"name": "ill", "categories": ["no", "yes"]},
    "columns": [{"name": "age"}, {"name": "ward", "categories": ["east", "west"]}],
}
_TRAINING = {"task": "table", "data": _SCHEMA, "balance": True, "class_shares": "agreed", "average_samples": 9.0}
GENESIS = Genesis.model_validate(
    VALUES | {"version": 2, "recipe": {"name": "consensus"}, "training": VALUES["training"] | _TRAINING}
)
NAMES = [member.name for member in GENESIS.members]

RECORD = {
    "network": GENESIS.network.hex(),
    "own": {
        "rows": 9,
        "left_out": 1,
        "columns": [
            {"empty": 0, "mean": 61.5, "deviation": 8.25},
            {"empty": 2, "counts": [3, 4]},
            {"empty": 0, "counts": [5, 4]},
        ],
    },
    "claims": {
        name: {"statistics": np.array([60, 7], "<f8").tobytes().hex(), "classes": [4, 3], "rows": 7} for name in NAMES
    },
}


def read_cohort(path):
    """Returns the table of a testnet whose two sites have this file. Raises ConfigError if the file is rejected."""
    home = RunHome(path.with_name("no home"), {Home(path).cohort.name: path})
    if (record := read_record(home, GENESIS)) is None:
        raise ConfigError("the record is of another run")
    both = [asdict(one) for one in study_table.of_testnet(GENESIS.training.data, dict.fromkeys(NAMES[:2], record.own))]
    for content in (study.of_site(home, GENESIS, NAMES[0]), {"groups": both, "notes": [""]}):
        assert b"\x1b" not in site_page.study_table(content).encode()
        json.dumps(content, allow_nan=False)
    return both
