"""With `--json`, a command that is refused or fails prints its findings."""

import json

import pytest

from p2pnode.cli.console import print_result
from p2pnode.errors import DiskError
from tests.loopback import found_network

pytestmark = pytest.mark.long


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, (home,) = found_network(tmp_path, 1)
    policy = "require_secure_aggregation = true\nepsilon_max = 1.0\n"
    home.config.write_text(policy + home.config.read_text(encoding="utf-8"), encoding="utf-8")
    return home


@pytest.mark.parametrize(
    ("line", "code", "event", "codes"),
    [
        ("run node0", 2, "refused", ["policy.masks", "policy.epsilon"]),
        ("runs node0 --delete 3", 2, "refused", ["command.refused"]),
        ("runs node0 --nothing", 2, "refused", ["command.usage"]),
        ("export node0 out", 1, "failed", ["command.failed"]),
    ],
)
def test_findings_are_the_last_line_and_all_else_stays(home, call, line, code, event, codes):
    ended, out, err = call(*line.split(), "--json")
    *_, last = map(json.loads, out.splitlines())
    assert (ended, last["event"], [one["code"] for one in last["findings"]]) == (code, event, codes)
    assert all(one["text"] and one["remedy"] and one["verdict"] == "bad" for one in last["findings"])
    plain = call(*line.split())
    assert (plain[:2], plain[2].endswith(err), bool(err)) == ((code, ""), True, True)


def test_line_has_the_code_of_the_error(home, call):
    def line(*words):
        return json.loads(call(*words, "--json")[1].splitlines()[-1])

    assert line("run", "node0", "--log-level", "loud")["error"] == "option.unknown-choice"
    assert line("run", "node0")["error"] == "policy.epsilon"
    assert "error" not in line("run", "node0", "--nothing")


def test_scripts_own_json_flag_is_not_the_commands(home, call):
    assert call("testnet", "--nodes", "0", "--", "python", "train.py", "--json")[:2] == (2, "")


def test_printed_result_stays_one_document(home, call, monkeypatch):
    def print_and_fail(*arguments, **named):
        print_result(*arguments, **named)
        raise DiskError("full")

    monkeypatch.setattr("p2pnode.cli.inspect.runs.print_result", print_and_fail)
    code, out, _ = call("runs", "node0", "--json")
    assert (code, json.loads(out)["runs"]) == (1, [])
