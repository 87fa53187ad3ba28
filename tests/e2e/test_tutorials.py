"""The commands of the README and of some pages run as written, and print the lines that the pages show.

`test_machines`, `test_consortium` and `test_second_year` run the pages that need several machines.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnode.testbed.testnet.testnet import free_ports
from tests.quotations import assert_quoted, stale_lines
from tests.test_docs import ROOT, tokens

pytestmark = pytest.mark.long


PATIENCE_S = 480.0

NOT_RUN = (
    "scripts/test",  # it runs this test
    ". .venv/bin/activate",  # PATH has the environment of the tests
)

PAGES = ("docs/start/first-network.md", "docs/attack/own-attack.md", "docs/train/own-task.md")

_ACCURACY = re.compile(r"^accuracy +([\d.]+)", re.MULTILINE)


def commands(page):
    """Each command line, with the lines of output below it."""
    found = []
    for token in tokens(page):
        lines = token.content.replace("\\\n", " ").splitlines()
        if token.type == "code_block":
            found += [(line, []) for line in lines]
        elif token.type == "fence" and token.info == "console":
            for line in lines:
                if line.startswith("$ "):
                    found.append((line[2:], []))
                elif line != "…":
                    found[-1][1].append(line)
    return found


def follow(page, folder):
    steps = commands(ROOT / page)
    assert sum(len(shown) for _, shown in steps) >= 2
    (folder / "examples").symlink_to(ROOT / "examples")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "COLUMNS": "200"}
    ports = dict(zip(("7001", "7002"), map(str, free_ports(2)), strict=True))
    background, printed = [], ""
    try:
        for line, shown in steps:
            if line in NOT_RUN:
                continue
            typed = re.sub(r"(?<=127.0.0.1:)700\d", lambda port: ports[port[0]], line)
            typed = typed.replace("scripts/testnet", "p2pnode testnet")  # which would install into the checkout
            started = {"args": f"exec {typed.removesuffix('&')}", "shell": True, "cwd": folder, "env": environment}
            if line.endswith("&"):
                background.append(subprocess.Popen(**started))
                continue
            done = subprocess.run(**started, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            output = done.stdout + done.stderr
            printed += output
            assert done.returncode == 0, f"{line}\n{output}"
            assert stale_lines("\n".join(shown), output) == [], f"{line}\n{output}"
            for promised in _ACCURACY.findall("\n".join(shown)):
                assert float(_ACCURACY.search(output)[1]) == pytest.approx(float(promised), abs=0.1), line
        assert [process.wait(PATIENCE_S) for process in background] == [0] * len(background)
    finally:
        for process in background:
            process.kill()
    return printed


def test_readme_runs_as_written(tmp_path, warm):
    printed = follow("README.md", tmp_path)
    assert_quoted("docs/attack/attackers.md", "false vectors", printed)
    assert_quoted("docs/train/own-script.md", "own_loop.py", printed)


@pytest.mark.parametrize("page", PAGES)
def test_page_runs_as_written(page, tmp_path, warm):
    follow(page, tmp_path)
