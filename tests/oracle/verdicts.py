"""Holds a script against the oracle: with `attach` it trains to the same weights, or the run says why it cannot."""

import math
import re
import traceback
from dataclasses import dataclass

import torch

from p2pnode.errors import P2PNodeError
from tests.oracle import runs
from tests.oracle.feedback import feeds_back

TOLERANCE = 1e-5
"""For weights of about 1. Rounding moves them by up to a tenth of it, and a step by hundreds of times as much."""

EQUAL, TOLD, WEIGHED = "equal", "told", "equal with weighed updates"

COUNTER = "num_batches_tracked"
"""BatchNorm's count of batches is no weight. It is 0 in a final model, which must be the same at all sites."""

UNFIT = "fault of the search"

PLACE = re.compile(rf'\b{re.escape(runs.FILE)}(:|\\?"?, line )\d+')


@dataclass(frozen=True)
class Verdict:
    kind: str
    details: str = ""

    @property
    def failed(self):
        return self.kind not in (EQUAL, TOLD, WEIGHED)


def judge(script):
    expected = runs.plain(script)
    if expected.error is not None:
        return Verdict(f"{UNFIT}: the plain script crashes", traceback_of(expected.error))
    run = runs.attached(script)
    if broken := broken_by(run, expected):
        return broken
    return _compared(script, run, expected)


def _compared(script, run, expected):
    far, name = distance(run, expected)
    if far <= TOLERANCE:
        return Verdict(EQUAL, f"at most {far:.1e} apart")
    details = f"{name} is {far:.1e} apart"
    if unfit := fault_of(script, expected):
        return unfit
    told = [message for message in run.messages if "show_common" in message and PLACE.search(message)]
    if not feeds_back(script):
        return Verdict(f"{'told' if told else 'silent'} difference without feedback", "\n".join([details, *told]))
    if not told:
        return Verdict("silent difference with feedback", details)
    overruled = runs.attached(script, show_common=False)
    if broken := broken_by(overruled, expected):
        return Verdict(f"with show_common=False: {broken.kind}", broken.details)
    if distance(overruled, expected)[0] > TOLERANCE:
        return Verdict("told, but show_common=False differs too", details)
    return Verdict(TOLD, f"{details}\n{told[0]}")


def fault_of(script, expected):
    """A verdict if the plain script cannot serve as an oracle, else None."""
    if distance(runs.plain(script), expected)[0]:
        return Verdict(f"{UNFIT}: two plain runs differ")
    if (far := distance(runs.rounded(script), expected)[0]) > TOLERANCE / 3:
        return Verdict(f"{UNFIT}: the script amplifies rounding", f"to {far:.1e}")
    return None


def distance(run, expected):
    """(the largest difference of a weight, its name)"""
    names = [name for name in run.weights | expected.weights if not name.endswith(COUNTER)]
    return max((_apart(run.weights.get(name), expected.weights.get(name)), name) for name in names)


def _apart(one, other):
    if one is None or other is None or (one.shape, one.dtype) != (other.shape, other.dtype):
        return math.inf
    differences = (one.to(torch.complex128) - other.to(torch.complex128)).abs().nan_to_num(math.inf)
    return max(differences.flatten().tolist(), default=0.0)


def broken_by(run, expected):
    if run.error is not None:
        kind = "refusal" if isinstance(run.error, P2PNodeError) else "crash"
        cause = re.sub(r"\d+", "N", str(run.error).strip().partition("\n")[0])[:100]
        return Verdict(f"{kind}: {type(run.error).__name__}: {cause}", traceback_of(run.error))
    if left := run.hooks - expected.hooks:
        return Verdict("hook left after the block", "\n".join(sorted(left)))
    if run.replicas > expected.replicas:
        return Verdict("replica alive after the block", f"{run.replicas} layers")
    return None


def traceback_of(error):
    return "".join(traceback.format_exception(error))
