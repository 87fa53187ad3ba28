"""A setting that only the engine of `consensus` reads must not be silently ignored by the asynchronous recipes."""

import re
from pathlib import Path

import pytest

import p2pnode
from p2pnode.config.settings.needs import ROUNDS_CODE
from p2pnode.config.settings.table import OPTIONS, SETTINGS
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.runtime.task_setup import build_trainer
from tests.loopback import found_network

CANNOT_APPLY = {"rounds_bytes_max": "steps keep no log of updates", "share_scores": "steps send no scores"}


def settings_read_in(*folders):
    files = (file for folder in folders for file in (Path(p2pnode.__file__).parent / folder).rglob("*.py"))
    names = re.findall(
        r"(?:config|genesis|recipe|training|schedule|plan)\.(?=(\w+))", "".join(map(Path.read_text, files))
    )
    return {name.removesuffix("_s") for name in names}


def test_each_setting_of_consensus_is_also_read_for_steps_or_refused():
    settings = {name.removesuffix("_s") for name in (*OPTIONS, *NodeConfig.model_fields)}
    refused = {name for name, one in OPTIONS.items() if ROUNDS_CODE in (need.code for need in one.setting.needs)}
    for_steps = settings_read_in("protocols/steps", "node/steps", "node/runtime", "training", "sitedata")
    assert settings & settings_read_in("node/rounds") - for_steps - refused == CANNOT_APPLY.keys()


def test_each_setting_without_a_flag_is_read_by_code_that_steps_run():
    """`scripts/soak pairs --recipes trimmed` tries those that have a flag."""
    of_all = settings_read_in("protocols/steps", "node/steps", "node/runtime", "training", "loop")
    unread = SETTINGS.keys() - OPTIONS.keys() - of_all - settings_read_in("node/rounds/certified")
    assert unread <= {"version", "revision"}


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_small_private_site_pads_its_batch(tmp_path, recipe):
    training = {"privacy": 3.0, "delta": 1e-5, "clip_samples": 1.0, "local_batch": 5000, "pad_batch": True}
    genesis, [home] = found_network(tmp_path, 1, recipe={"name": recipe}, training=training)
    asked = []
    build_trainer(home, genesis, NodeConfig.load(home.config), 0, private=lambda *sizes: asked.append(sizes))
    assert asked == [(5000, 1437)]
