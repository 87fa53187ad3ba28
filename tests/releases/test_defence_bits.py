"""Each rule computes the bits that a release computed, in every round of an attacked run.

Members of one network may run different releases, and a home resumes under a later one. So a digest in
`defence_bits.json` may change only with a step in `p2pnode.legacy.upgrades` that makes its network outdated. The
exception is how a sender of `trimmed` rounds its proposal, which no peer repeats. To add a run,
let the release compute its digests:

    PYTHONPATH=RELEASE:. python -P -m tests.releases.test_defence_bits > tests/releases/defence_bits.json
"""

import json
from collections import defaultdict
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest

from tests.releases.defended_runs import consensus, masks, shared_noise, trimmed

HUBER_MEANS = "judged-huber-mean", "huber-mean"
RULES = *HUBER_MEANS, "geometric-median", "mean", "trimmed-mean", "median"
JUDGED, ROTATED = {"rule": "judged-huber-mean"}, {"rule": "rotated-trimmed-mean"}
STEADY = JUDGED | {"length": 4200, "steps": 40}
COPIED = JUDGED | {"n": 7, "f": 2, "attack": "copy"}
"""Two copies of an honest update shrink the radius to its floor."""

QUICK = [
    (consensus, JUDGED | {"n": 7, "f": 2}),
    # These three runs are long enough for the harshest opinions.
    (consensus, STEADY | {"n": 7, "f": 2, "attack": "push"}),
    (consensus, STEADY | {"n": 4, "attack": "undo"}),
    (consensus, STEADY | {"attack": "cancel"}),
    (masks, {}),
    (trimmed, ROTATED | {"codec": "int4"}),
]

LONG = [
    *(
        (consensus, {"rule": rule, "n": 7 if f == 2 else 5, "f": f})
        for rule in RULES
        for f in (0, 1, 2)
        if not (f and rule == "mean") and (rule, f) != ("judged-huber-mean", 2)
    ),
    *((consensus, {"rule": rule, "n": 10, "f": 2}) for rule in HUBER_MEANS),
    *(
        (consensus, {"rule": f"{before}+{rule}"})
        for rule in (*HUBER_MEANS, "trimmed-mean")
        for before in ("arc", "nnm", "clip=0.8", "clip+arc+nnm")
        if not ("nnm" in before and "judged" in rule)
    ),
    *((consensus, JUDGED | {"n": 10, "f": 2, "steps": 30, "attack": attack}) for attack in ("undo", "sensitive")),
    *((consensus, JUDGED | {"codec": codec}) for codec in ("int2", "int8", "float32", "sparse")),
    *((consensus, JUDGED | {"length": length}) for length in (999, 1000, 33000)),
    *((consensus, JUDGED | {"steps": steps}) for steps in (1, 9, 10)),
    (consensus, STEADY | {"attack": "sensitive"}),
    (consensus, JUDGED | {"n": 10, "f": 3}),
    (consensus, JUDGED | {"sizes": False}),
    (consensus, JUDGED | {"outer_momentum": 0.0}),
    (consensus, JUDGED | {"outer_momentum": 0.0, "outer_lr": 0.5}),
    (consensus, JUDGED | {"outer_momentum": 0.8, "outer_lr": 1.2}),
    (consensus, JUDGED | {"local_steps": 2, "outer_momentum": 0.9}),
    (consensus, JUDGED | {"training": {"average_samples": None, "momentum": 0.0}}),
    *((consensus, COPIED | {"rule": rule}) for rule in HUBER_MEANS),
    (consensus, COPIED | {"training": {"newton": True}}),
    (masks, {"sizes": False}),
    *((masks, {"length": length, "attack": "spike", "steps": 6}) for length in (4095, 4096, 33000)),
    (masks, {"n": 9, "attack": "spike", "steps": 6}),
    (masks, {"n": 3, "f": 0}),
    (masks, {"n": 9, "f": 2, "collusion": 1}),
    (masks, {"average_samples": None, "outer_momentum": 0.0}),
    (shared_noise, {}),
    (trimmed, ROTATED),
    *(
        (trimmed, {"rule": rule} | options)
        for rule in ("trimmed-mean", "rotated-trimmed-mean")
        for options in ({"n": 3, "f": 0}, {"n": 9, "f": 2}, {"codec": "int8"}, {"wire": "bfloat16"}, {"slices": 3})
    ),
    (trimmed, ROTATED | {"codec": "int4", "sub_rounds": 2}),
    *((trimmed, ROTATED | {"codec": "int4", "steps": 36, "away": range(4, back)}) for back in (11, 12)),
]


def name_of(run, options):
    return " ".join([run.__name__, *(f"{key}={value}" for key, value in options.items())])


def digests(run, options):
    """Returns one digest for each part of the state, over all rounds. A float64 holds each float32 exactly."""
    hashes = defaultdict(sha256)
    for state in run(revision=11, **options):
        for part, values in state.items():
            numbers = np.ascontiguousarray(values, "<f8")
            assert np.isfinite(numbers).all()
            hashes[part].update(numbers.tobytes())
    return {part: one.hexdigest()[:12] for part, one in hashes.items()}


@pytest.fixture(scope="module")
def released():
    return json.loads(Path(__file__).with_name("defence_bits.json").read_text())


@pytest.mark.parametrize(
    ("run", "options"),
    [pytest.param(*one, id=name_of(*one), marks=[] if one in QUICK else pytest.mark.long) for one in QUICK + LONG],
)
def test_attacked_run_has_the_released_bits(run, options, released):
    assert digests(run, options) == released[name_of(run, options)]


def test_no_pinned_run_is_dropped(released):
    assert sorted(released) == sorted(name_of(*one) for one in QUICK + LONG)


if __name__ == "__main__":
    lines = (f'  "{name_of(*one)}": {json.dumps(digests(*one))}' for one in QUICK + LONG)
    print("{", ",\n".join(lines), "}", sep="\n")
