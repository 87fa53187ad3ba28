"""A sample of `scripts/soak scripts --gpu`, and faults in the source that it must find."""

import inspect
import re
import textwrap

import pytest

from p2pnode.loop.guesses.validation import ValidationDetector
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.sitedata.loop_data import LoopData
from tests.devices import strict_device
from tests.oracle.on_gpu import USES, draw, judge, use_of
from tests.oracle.verdicts import EQUAL

pytestmark = pytest.mark.usefixtures("in_memory")

SEEDS = (*range(10, 22), 74)
"""In the last script, a GPU's own thread repeats a checkpointed pass."""

FAULTS = {
    "missing .cpu()": (ValidationDetector._is_replaced, ".cpu()", "", "crash: RuntimeError: .* device"),
    "missing wait for a stream": (LiveModel.settle, "wait_for(", "list(", "race between streams"),
    "index on the wrong device": (LoopData.__init__, 'r), device="cpu"', "r)", "crash: RuntimeError: .*ind.* device"),
}
"""Each has a function, a text in its source, the replacement for that text, and the verdict."""


def test_sample_uses_the_gpu_in_every_way():
    assert {use_of(draw(seed)) for seed in SEEDS} == set(USES)


@pytest.mark.parametrize("seed", SEEDS)
def test_script_trains_to_the_same_weights_as_on_the_cpu(seed):
    verdict = judge(draw(seed))
    assert verdict.kind == EQUAL, verdict.details


@pytest.mark.parametrize("name", FAULTS)
def test_sample_finds_a_planted_fault(monkeypatch, name):
    function, right, wrong, expected = FAULTS[name]
    source, names = textwrap.dedent(inspect.getsource(function)), dict(function.__globals__)
    assert source.count(right) == 1, "the source has changed; plant this fault elsewhere"
    exec(source.replace(right, wrong), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)
    verdicts = (judge(draw(seed)) for seed in SEEDS)
    found = next((verdict.kind for verdict in verdicts if verdict.failed), "not found")
    strict_device.reset()
    assert re.match(expected, found)
