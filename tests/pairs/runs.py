"""Level 2: packs the accepted pairs into few rows, and runs each as a real testnet."""

import hashlib
import json
import os
import re
import shutil
import time
from dataclasses import dataclass, field

from safetensors.numpy import load_file

from tests.pairs.creation import Violation
from tests.pairs.factors import factors_of, row_of, words

PATIENCE_S = 300
"""Only a failing run takes so long."""

_EVENTS = ("relayed", "fault", "model certified")


@dataclass
class Run:
    """`failure` is empty if the network ended as it must. `seen` has what it did, and nothing that only repeats it."""

    failure: str = ""
    seen: dict = field(default_factory=dict)
    sent: int = 0


class Testnets:
    """Runs one row at a time, by `tests.commands.Commands`. The folder of a failed run stays."""

    __test__ = False

    def __init__(self, folder, commands):
        self.folder, self.commands, self.count = folder, commands, 0

    def __call__(self, row):
        self.count += 1
        out = self.folder / f"net{self.count}"
        environment = os.environ | {"PAIRS_ENCRYPTED": str(out / "encrypted")}
        with self.commands.within(self.folder) as start:
            testnet, deadline = start(*words(row, out.name), environment=environment), time.monotonic() + PATIENCE_S
            while testnet.code is None and time.monotonic() < deadline:
                time.sleep(0.02)
            code, said = testnet.code, testnet.err
        if code != 0 or "Traceback" in said:
            cause = re.search(r"^(refused|failed|broken|Traceback) .*", said, re.MULTILINE | re.DOTALL)
            return Run(f"exit code {code}: {(cause[0] if cause else said)[-600:].strip()}")
        summary = _read(out / "summary.json")
        if failure := _unfinished(row, summary):
            return Run(failure)
        run = Run("", _observe(out, summary), sum(node["bytes_sent"] for node in summary["honest"]))
        shutil.rmtree(out)
        return run


def _read(path):
    return json.loads(path.read_text(encoding="utf-8"))


def _unfinished(row, summary):
    honest = summary["honest"]
    if any(node["exit"] != 0 or node["bytes_sent"] is None for node in honest):
        return f"not all honest nodes finished: their exit codes are {[node['exit'] for node in honest]}"
    if accused := {one["accused"] for one in summary["evidence"]} & {node["name"] for node in honest}:
        return f"the honest {min(accused)} is accused"
    models = {node["model_file"] for node in honest}
    if (summary["recipe"] == "consensus" or "certify" in row) and (None in models or len(models) > 1):
        return f"not one certified model, but {models}"
    if "leave_one_out" in row and not summary["leave_one_out"]["certified"]:
        return f"not every run has a certified model: {summary['leave_one_out']['runs']}"
    return ""


def _observe(out, summary):
    home = out / "node0"
    result = _read(home / "result.json")
    log = [json.loads(line) for line in (home / "log.jsonl").read_text(encoding="utf-8").splitlines()]
    events, scores = [one["event"] for one in log], result["scores"] or {}
    certified = home / "model.safetensors"
    last = {"model": load_file(home / "checkpoint.safetensors")["model"]}
    tensors = sorted((load_file(certified) if certified.exists() else last).items())
    return {
        "model": hashlib.sha256(b"".join(tensor.tobytes() for _, tensor in tensors)).hexdigest(),
        "steps": result["steps"],
        "privacy": result["privacy"],
        "comparison": result["comparison"] is not None,
        "scored rounds": [one["round"] for one in scores.get("rounds", ())],
        "best round": scores.get("best") is not None,
        "evaluations": events.count("evaluated"),
        "attackers": len(summary["attackers"]),
        "runs": len(list((home / "runs").iterdir())),
        "members at the end": len(_read(home / "genesis.json")["members"]),
        "restarts": (out / "node1" / "log.jsonl").read_text(encoding="utf-8").count('"node starts"'),
        "encrypted vectors": (out / "encrypted").exists(),
        "seconds": result["seconds"],
        **{f"event {name!r}": name in events for name in _EVENTS},
    }


def pack(creation, left, culprits, chance):
    """An accepted row with many of the pairs that are `left`, and with none of these sets of factors."""
    first, *others = chance.sample(list(left.values()), len(left))
    row, refused = first, []
    for more in others:
        added = more.items() - row.items()
        if (
            not added
            or any(name in row and name != "nodes" for name, _ in added)
            or any(map(added.issuperset, refused))
        ):
            continue
        nodes = {"nodes": max(row["nodes"], more["nodes"])} if "nodes" in row.keys() & more else {}
        wider = creation.completed(row | more | nodes)
        if wider and not any(one <= wider.items() for one in culprits):
            row = wider
        else:
            refused.append(added)
    return row


def shrunk(creation, testnets, row, failure):
    """The violation of a failed row, with as few of its factors as still fail: usually one or two."""
    kept, size = factors_of(row), len(row)
    while size > 1:
        size = (size + 1) // 2
        for part in [kept[at : at + size] for at in range(0, len(kept), size)]:
            fewer = [one for one in kept if one not in part]
            smaller = creation.completed(row_of(row["kind"], row["recipe"], *fewer))
            if smaller and len(smaller) < len(row) and (run := testnets(smaller)).failure:
                kept, row, failure = fewer, smaller, run.failure
    return Violation(f"the run of a {row['kind']} fails with {dict(kept)}", row, failure), kept
