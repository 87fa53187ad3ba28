"""No warning in a node's log lacks a remedy."""

import json

from p2pnode.monitoring.log import events_in, finding_of, open_log, read_log
from p2pnode.monitoring.run_warnings import RunWarning, with_result
from p2pnode.remedies import REMEDIES


def test_warning_gets_the_usual_remedy_unless_it_has_its_own(tmp_path, capsys):
    log = open_log(tmp_path / "log.jsonl", "a", "people")
    log.warning("handshake failed", host="127.0.0.1", reason="EOF")
    log.warning("handshake failed", reason="too slow. Remedy: wait")
    log.warning("verdict", code="verdict.no-better", reason="it guesses")
    log.warning("an event of tomorrow")
    *known, unknown = (json.loads(line)["remedy"] for line in read_log(tmp_path / "log.jsonl"))
    assert known == [REMEDIES["run.handshake-failed"], "wait", REMEDIES["verdict"]]
    assert "run.an-event-of-tomorrow" in unknown
    assert [line.lower().count("remedy") for line in capsys.readouterr().err.splitlines()] == [1] * 4


def test_warning_with_the_usual_remedy_counts_as_the_one_that_the_result_repeats(tmp_path):
    log = open_log(tmp_path / "log.jsonl", "a")
    log.warning("data", note="a column is empty")
    log.warning("model is stale", reason="steps were missed")
    logged = [RunWarning(one["event"], finding_of(one)) for one in events_in(read_log(tmp_path / "log.jsonl"))]
    found = with_result(logged, {"data_notes": ["a column is empty"], "failure": "steps were missed"})
    assert [(one.finding.code, one.finding.verdict) for one in found] == [("run.data", "note"), ("run.failed", "bad")]
