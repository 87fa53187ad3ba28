"""Each warning of `attach` has a code of its own."""

import json
from types import SimpleNamespace

from p2pnode.monitoring.log import events_in, read_log
from p2pnode.monitoring.run_warnings import with_result
from p2pnode.testbed.testnet.scripts import script_notes
from tests.loops import Loop, a_model, homes_for

COMMON = "run.not-as-set-up"


def test_code_of_a_warning_is_in_log_result_and_testnet_notes(tmp_path, capsys):
    [home] = homes_for(model := a_model(), tmp_path, rounds=1)
    loop = Loop(model)
    with loop.attach(home, keep_best=True) as network:
        network.warn("my own words. Remedy: mine")
        loop.train(4)
    saved = json.loads(home.result.read_bytes())
    logged = [line for line in events_in(read_log(home.log)) if line["event"] == "not as set up"]
    for found in (logged, saved["findings"][:2], [one.as_json() for one in network.result.findings[:2]]):
        assert [(one["code"], one["remedy"]) for one in found] == [
            ("attach.best-not-kept", "create the network with --keep-best"),
            (COMMON, "mine"),
        ]
    assert [one.event for one in with_result([], saved)[:2]] == ["best not kept", "not as set up"], (
        "the log may be gone"
    )
    assert script_notes([SimpleNamespace(name="a", home=home)]) == [f"a: {line['reason']}" for line in logged]
    shown = capsys.readouterr().err
    assert "code=attach.best-not-kept" in shown


def test_testnet_notes_show_the_warnings_of_earlier_releases(tmp_path):
    without_code = {"event": "not as set up", "level": "warning", "reason": "old"}
    lines = [without_code, without_code | {"reason": "newer", "code": COMMON}, without_code | {"event": "banned"}]
    (log := tmp_path / "log.jsonl").write_text("\n".join(map(json.dumps, lines)), encoding="utf-8")
    assert script_notes([SimpleNamespace(name="a", home=SimpleNamespace(log=log))]) == ["a: old", "a: newer"]
