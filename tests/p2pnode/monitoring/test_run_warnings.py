import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.extensions.user_code import describe_error
from p2pnode.findings import Finding
from p2pnode.monitoring.log import OPENED, _condensed, open_log, read_log
from p2pnode.monitoring.run_warnings import WARNINGS_MAX, RunWarning, warnings_of, with_result


def start(network, model_step=0):
    return [
        {"event": OPENED, "network": network},
        {"event": "node starts", "network": network, "model_step": model_step},
    ]


def warning(reason, **more):
    return {"event": "odd", "level": "warning", "reason": reason, **more}


def odd(text, step=None, times=1):
    return RunWarning("odd", Finding("run.odd", "note", text), step, times)


def read(events, *networks):
    return warnings_of(map(json.dumps, events), networks)


def test_run_gets_its_own_warnings_also_when_the_home_went_back_to_it():
    opened, started = start("a")
    events = [opened, warning("before the start"), started, warning("twice", step=3, peer="b")]
    events += [*start("other"), warning("not ours"), *start("a", 5), warning("twice", step=7, peer="b")]
    found = read(events, "a")
    assert found.found == [odd("before the start"), odd("b: twice", 3, 2)]
    assert found.whole
    assert [one.finding.text for one in read(events, "other").found] == ["not ours"]


def test_rotated_or_crowded_log_is_not_called_whole():
    assert not read([warning("whose?"), *start("a", 5)], "a").whole
    crowded = read([*start("a"), *(warning(str(i)) for i in range(WARNINGS_MAX + 1))], "a")
    assert (len(crowded.found), crowded.whole) == (WARNINGS_MAX, False)


def flood(count):
    """Yields many different warnings of one code, a rare one among them, and a late one."""
    for step in range(count):
        yield warning(f"flood {step}", step=step)
        if step in (count // 3, count - 2):
            yield warning("rare", step=step, code="run.late" if step == count - 2 else "run.rare")


def assert_even_and_of_each_code(found, count):
    assert [one.finding.code for one in found if one.finding.text == "rare"] == ["run.rare", "run.late"]
    assert {one.step * 10 // count for one in found} == set(range(10))
    assert (found[0].step, found[-1].step) == (0, count - 1)


def test_crowded_log_keeps_each_code_and_covers_the_run():
    assert_even_and_of_each_code(read([*start("a"), *flood(1001)], "a").found, 1001)


def test_deleted_files_leave_each_code_of_each_run_within_the_allowed_bytes(tmp_path):
    path, allowed = tmp_path / "log.jsonl", 160_000
    events = [*start("old"), warning("of another run"), *start("a"), *[warning("often", step=0, code="run.often")] * 3]
    events += [*flood(601), *[{"event": "progress", "text": "." * 9000}] * 40, warning("last", step=600)]
    log = open_log(path, "node0", bytes_max=allowed)
    for event in events:
        getattr(log, event.get("level", "info"))(**event)
    run = warnings_of(read_log(path), ["a"])
    assert_even_and_of_each_code(run.found, 601)
    assert (run.found[0].times, run.found[-1].finding.text, run.whole) == (3, "last", False)
    assert [one.finding.text for one in warnings_of(read_log(path), ["old"]).found] == ["of another run"]
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= allowed


@pytest.mark.parametrize("text", ["a secret", "two\nsecret lines", "odd. Remedy: secret"])
@pytest.mark.parametrize(("event", "before"), [("failed", ""), ("refused", "metric: it fails: ")])
def test_text_of_an_exception_stays_in_the_log(event, before, text):
    error = ValueError(text)
    error.add_note("The sample is in /data/secret.csv, line 3")
    with pytest.raises(ValueError, match="secret"):
        raise error
    failed = {"event": event, "level": "error", "reason": before + describe_error(error)}
    [one] = read([*start("a"), failed], "a").found
    assert one.finding.text.startswith("an exception in test_run_warnings.py, line ")
    assert "secret" not in one.finding.message


def test_result_overturns_conclusions_of_the_log_and_outlasts_it():
    events = [
        warning("overturned", code="verdict.no-better"),
        warning("over", code="usage.shut-out"),
        warning("holds. Remedy: wait", code="verdict.not-chosen", remedy="wait", step=4),
        {"event": "failed", "level": "error", "reason": "the disk was full"},
        {"event": "failed", "level": "error", "reason": "ruined"},
    ]
    result = {"verdicts": [{"kind": "not chosen", "text": "holds. Remedy: wait"}], "failure": "ruined"}
    found = with_result(read([*start("a"), *events], "a").found, result)
    assert [one.finding for one in found] == [
        Finding("verdict.not-chosen", "note", "holds", "wait"),
        Finding("run.failed", "note", "the disk was full"),
        Finding("run.failed", "bad", "ruined"),
    ]
    assert found[0].step == 4
    saved = result | {"findings": [one.finding.as_json() for one in found]}
    assert [one.finding for one in with_result([], saved)] == [one.finding for one in found]


VALUES = st.none() | st.integers() | st.sampled_from(["a", "warning", OPENED]) | st.lists(st.integers(), max_size=1)
EVENTS = st.dictionaries(st.sampled_from(["event", "level", "network", "step", "reason", "logged_times"]), VALUES)


@pytest.mark.long
@settings(max_examples=40)
@given(st.lists(st.text(max_size=5) | EVENTS.map(json.dumps), max_size=5))
def test_damaged_lines_hide_no_other_warning(lines):
    whole = [json.dumps(event) for event in (*start("a"), warning("kept"))]
    assert odd("kept") in warnings_of([*lines, *whole], ["a"]).found
    assert odd("kept") in warnings_of(_condensed([*lines, *whole], 10_000).splitlines(), ["a"]).found


@pytest.mark.parametrize(("kind", "named"), [("worse than alone", ["b"]), ("higher loss", ["a", "b"])])
def test_site_that_is_worse_off_than_alone_is_not_told_that_it_stands_out(kind, named):
    members = [{"name": name, "stands_out": ["opposed"], "observation": f"of {name}"} for name in "ab"]
    result = {"name": "a", "account": {"members": members, "notes": []}, "verdicts": [{"kind": kind, "text": "bad"}]}
    texts = " ".join(one.finding.text for one in with_result((), result) if one.finding.code == "account.stands-out")
    assert [name for name in "ab" if f"of {name}" in texts] == named
