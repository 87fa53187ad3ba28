"""Under `scripts/lan`, people read that machine's commands and paths. Programs and files keep the container's."""

import asyncio
import json
import subprocess
import sys

import pytest
from rich.table import Table
from rich.text import Text

from p2pnode.cli.console import answer, print_result
from p2pnode.config.site.home import Home
from p2pnode.monitoring.client import query_node
from p2pnode.monitoring.log import open_log
from p2pnode.monitoring.server import AdminServer
from p2pnode.system import lan_text
from p2pnode.system.lan_text import FOLDER, for_machine

WRITTEN, SHOWN = (
    "correct /files/a.py, and run `p2pnode run /home/node`",
    "correct files/a.py, and run `scripts/lan start`",
)


@pytest.fixture(autouse=True)
def under_the_script(monkeypatch):
    monkeypatch.setenv(FOLDER, "files")


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ("`p2pnode run HOME -- python /files/a.py`", "`scripts/lan start -- python /files/a.py`"),
        ("`p2pnode members approve HOME 12ab`", "`scripts/lan members approve 12ab`"),
        ("`p2pnode genesis show --json`", "`scripts/lan p2pnode genesis show /home/node --json`"),
        ("`p2pnode status runs/node0`", "`scripts/lan p2pnode status runs/node0`"),
        ("p2pnode replay \\\n /home/node/a\nin /files.", "scripts/lan p2pnode replay \\\n /home/node/a\nin files."),
        ("home /home/node: full", "this machine's home: full"),
        ("see /home/node/result.json.", "see the home's result.json (`scripts/lan show result.json`)."),
        ("/home/node/node.toml: wrong", "the home's node.toml (`scripts/lan edit node.toml`): wrong"),
        ("p2pnode 1.1 cannot read /srv/files/a, /files2, http://a/files, /home/node2 or b/node.toml", None),
    ],
)
def test_text_changes_once_and_only_under_the_script(written, shown, monkeypatch):
    assert for_machine(written) == for_machine(for_machine(written)) == (shown or written)
    monkeypatch.setenv(FOLDER, "")
    assert for_machine(written) == written


@pytest.mark.parametrize(("folder", "shown"), [("/our study", "'/our study'/a"), ("/home/node/x", "/home/node/x/a")])
def test_path_of_another_folder_suits_a_shell(folder, shown, monkeypatch):
    monkeypatch.setenv(FOLDER, folder)
    assert for_machine(for_machine("/files/a '/files/b c'")) == f"{shown} '{folder}/b c'"


@pytest.mark.parametrize("cell", [WRITTEN, Text(WRITTEN, "bold")])
def test_cell_is_rewritten_before_its_lines_break(cell, capsys):
    table = Table.grid()
    table.add_row(cell)
    answer.print(table, width=14)
    assert capsys.readouterr().out.split() == SHOWN.split()
    answer.print(table, width=42)
    assert "\n`scripts/lan start`" in capsys.readouterr().out


def test_json_and_the_stored_log_keep_their_words(tmp_path, capsys):
    print_result(WRITTEN, str, as_json=True)
    open_log(tmp_path / "log", "a", "people").warning("failed", reason=WRITTEN)
    out, err = capsys.readouterr()
    assert json.loads(out) == json.loads((tmp_path / "log").read_text())["reason"] == WRITTEN
    assert SHOWN in err


def test_help_has_examples_that_work(call):
    assert "scripts/lan export model.safetensors" in call("export", "--help")[1]


def test_only_the_dashboards_status_is_rewritten(tmp_path):
    async def answers():
        server = AdminServer("127.0.0.1:0", lambda: {"name": "a", "finished": True, "failure": WRITTEN})
        await server.start()
        Home(tmp_path).admin.write_text(server.address)
        try:
            return [await asyncio.to_thread(query_node, Home(tmp_path), f"/status{one}") for one in ("", "?headlines")]
        finally:
            await server.stop()

    plain, page = asyncio.run(answers())
    assert plain["failure"] == WRITTEN
    assert SHOWN in page["headlines"][0]["text"]


def test_filter_needs_no_library_and_passes_other_bytes():
    others = b'\r\xff\r\n{"file": "/files/a"}\nend'
    shown = subprocess.check_output([sys.executable, "-IS", lan_text.__file__], input=WRITTEN.encode() + others)
    assert shown == SHOWN.encode() + others
