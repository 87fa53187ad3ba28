"""A sample of `scripts/soak canaries`."""

import random
import struct

import pytest

from tests.canaries import networks, plants
from tests.canaries.__main__ import tapped_commands
from tests.machines import require_linux


@pytest.fixture(scope="module")
def tapped():
    require_linux()
    with tapped_commands() as commands:
        yield commands


def test_each_canary_is_recognised_where_it_was_planted(tmp_path):
    site = plants.plant(random.Random(0), tmp_path, "a", "table", "")
    assert plants.found_in(site.data.read_bytes(), site) == ["row", "cell"]
    assert plants.found_in(bytes(site.data), site) == ["folder", "data folder", "file name"]
    site = plants.plant(random.Random(1), tmp_path, "a", "task", "")
    assert plants.found_in(site.data.read_bytes(), site) == ["row", "attribute"]
    assert plants.found_in(struct.pack(">f", site.canaries["row"][2]), site) == ["row"]


@pytest.mark.long
@pytest.mark.parametrize(
    "case",
    [
        networks.Case(0, "script"),
        networks.Case(0, "script", holder="extra state"),
        networks.Case(0, "task", holder="buffer"),
        pytest.param(networks.Case(0, "task", privacy=True), marks=pytest.mark.nightly),
        pytest.param(networks.Case(0, "table", masks=True), marks=pytest.mark.nightly),
        pytest.param(networks.Case(0, "task", testnet=True), marks=pytest.mark.nightly),
    ],
    ids=str,
)
def test_nothing_leaves_a_site_but_what_its_consent_lists(tapped, tmp_path, case):
    assert networks.violations(case, tapped, tmp_path) == []
