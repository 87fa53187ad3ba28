"""A site learns when its weight cannot follow its size, and no note advises weights that would change little."""

import asyncio
import json
from dataclasses import asdict

import numpy as np
import pytest

from p2pnode.cli.rendering.testnet import calibration_lines, warning_lines
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.rounds.own_weight import OwnWeight
from p2pnode.node.runtime.build import build_node
from p2pnode.training.weighting import could_weight_by_size
from p2pnode.updates.payload import Claim
from tests.loopback import LogBook
from tests.p2pnode.cli.inspect.test_site_data import addresses
from tests.p2pnode.node.rounds.certified.test_certificate import GENESIS
from tests.p2pnode.node.rounds.masked.test_updates import UNIT, Sites
from tests.quotations import assert_quoted
from tests.running_nodes import run_all


def tables(folder, sizes):
    """The first site has few ill patients, and the others have many."""
    rng = np.random.default_rng(0)
    for site, size in enumerate(sizes):
        rows = np.column_stack([rng.normal(size=size).round(3), rng.random(size) < (0.6 if site else 0.05)])
        np.savetxt(folder / f"{site}.csv", rows, "%g", ",", header="marker,ill", comments="")
    return [f"--table={folder}/{site}.csv" for site in range(len(sizes))]


@pytest.mark.long
def test_capped_site_is_warned_once_and_each_site_has_its_calibration(call, tmp_path):
    options = "--target=ill", "--f=1", "--average-samples=200", "--no-compare", "--steps=4", "--no-newton"
    assert call("init", tmp_path / "n", *addresses("abcd"), *tables(tmp_path, (800, 80, 80, 80)), *options)[0] == 0
    homes, logs = [Home(tmp_path / "n" / name) for name in "abcd"], [LogBook() for _ in range(4)]

    async def run():
        return await run_all(*map(build_node, homes, logs))

    results = asyncio.run(run())
    assert [len(log.of("weight capped")) for log in logs] == [1, 0, 0, 0]
    assert "weights are capped" in logs[0].of("weight capped")[0]["reason"]
    assert all(result.comparison is None and result.calibration is not None for result in results)
    mean = json.loads(homes[0].result.read_text())["calibration"]["overall"]
    assert max(mean["observed"], mean["predicted"]) < 0.1, "the site has its own intercept"
    assert logs[0].of("calibration")[0]["predicted"] == mean["predicted"]
    lines = calibration_lines([asdict(result) for result in results])
    assert lines[1].endswith(f"a {mean['predicted']:.1%} predicted, {mean['observed']:.1%} observed")
    off = asdict(results[0].calibration) | {"biased": True, "overall": {"predicted": 0.4, "observed": 0.04}}
    _, line, remedy = calibration_lines([{"name": "a", "calibration": off}])
    assert (line.endswith("too high"), "--calibrate" in remedy) == (True, True)
    assert_quoted("docs/train/unequal-sites.md", "calibration", "\n".join(lines), r"node\d")


@pytest.mark.long
@pytest.mark.parametrize(("f", "kept"), [(1, 0.1), (0, 1.0)])
def test_masked_site_measures_how_far_the_bound_cuts_its_weighted_update(f, kept):
    sites = Sites(5, f, average_samples=28)
    for _ in range(2):
        moved = sites.move(np.eye(5, len(UNIT)), [Claim(1, count) for count in (100, 10, 10, 10, 10)])
    assert sites.sites[0].kept == pytest.approx(kept, rel=0.05)
    assert sites.sites[0].kept == pytest.approx(moved[0] / (100 / 140), rel=0.05)


def test_warning_waits_for_enough_rounds_and_reaches_the_testnet_once():
    weight = OwnWeight(GENESIS)
    weight.record(0.5)
    assert weight.warning(is_last=False) is None
    finding = {"code": "run.weight-capped", "message": weight.warning(is_last=True)}
    [line] = warning_lines([{"name": name, "findings": [finding] * 2} for name in "ab"])
    assert all(words in line for words in ("a: --average-samples cannot", "kept 50%", "test the model", "Likewise b"))
    for _ in range(19):
        weight.record(1.0)
    assert weight.warning(is_last=True) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "masks", "advised"),
    [((900, 60, 60, 60, 60), True, False), ((900, 60, 60, 60, 60), False, False), ((300,) * 4 + (60,), True, True)],
)
def test_note_advises_weights_only_where_they_help(call, tmp_path, sizes, masks, advised):
    options = "--target=ill", "--f=1", "--no-newton", *["--secure-aggregation"] * masks
    note = " ".join(call("init", tmp_path / "n", *addresses("abcde"), *tables(tmp_path, sizes), *options)[2].split())
    assert ("counts sites by their rows" in note, "would change little" in note) == (advised, not advised)


def test_site_advises_weights_only_if_they_have_no_cap():
    trusting = Genesis.checked(GENESIS.model_dump() | {"f": 0, "recipe": {"name": "consensus"}}, "test")
    assert (could_weight_by_size(trusting), could_weight_by_size(GENESIS)) == (True, False)
