"""The images that `.ci/containers` builds, and how a test runs a command in one."""

import subprocess
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
PATIENCE_S = 120.0

RELAY = yaml.safe_load((ROOT / "compose.relay.yaml").read_text())["services"]["relay"]
CONFINED = ("--pull=never", "--read-only", "--tmpfs=/tmp", "--cap-drop=ALL", "--security-opt=no-new-privileges")


def run_in(engine, image, *arguments, options=()):
    command = [engine, "run", "--rm", "--network=none", *CONFINED, *options, image, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
