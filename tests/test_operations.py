"""The messages, files and settings that the operators' pages name exist."""

import configparser
import errno
import os
import re
from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import EXIT_FAILED, EXIT_SETTINGS

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs" / "operate" / "maintain.md").read_text()
SOURCES = "\n".join(file.read_text() for file in sorted((ROOT / "p2pnode").rglob("*.py")))
SYSTEM_MESSAGES = {os.strerror(number) for number in (errno.ENOSPC, errno.EROFS, errno.EACCES)}


def first_cells(head):
    """The code in the first column of the table that begins with this head."""
    table = PAGE[PAGE.index(f"| {head}") :].split("\n\n")[0]
    return [code for line in table.splitlines()[2:] for code in re.findall(r"`([^`]+)`", line.split(" | ")[0])]


@pytest.mark.parametrize("message", first_cells("message"))
def test_each_message_of_the_page_exists(message):
    for fragment in map(str.strip, message.split("…")):
        assert fragment in SYSTEM_MESSAGES or fragment in SOURCES


def test_each_file_and_setting_of_the_page_exists():
    home = Home(Path("home"))
    files = {getattr(home, name).name for name, kind in vars(Home).items() if isinstance(kind, property)}
    named = {name.rstrip("*") for name in first_cells("file | back up?")}
    assert len(named) > 10
    assert named <= files
    assert {"listen", "checkpoint_every"} <= set(NodeConfig.model_fields)


def test_the_unit_restarts_crashed_nodes_but_not_wrong_settings():
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str
    unit.read(ROOT / "deploy" / "systemd" / "p2pnode@.service")
    service = unit["Service"]
    assert (service["Restart"], int(service["RestartPreventExitStatus"])) == ("on-failure", EXIT_SETTINGS)
    assert EXIT_FAILED not in (0, EXIT_SETTINGS)
    assert service["ReadWritePaths"] in service["ExecStart"]
