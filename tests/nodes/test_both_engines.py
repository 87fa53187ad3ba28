"""A setting that only the engine of `consensus` reads must not be silently ignored by the asynchronous recipes."""

import re
from pathlib import Path

import p2pnode
from p2pnode.config.settings.needs import ROUNDS_CODE
from p2pnode.config.settings.table import OPTIONS
from p2pnode.config.site.node_config import NodeConfig

CANNOT_APPLY = {"rounds_bytes_max": "steps keep no log of updates", "cell_patients_min": "--newton is refused"}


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
