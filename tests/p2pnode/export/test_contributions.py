"""An export says in how many of its model's rounds each member counted, and never more than its node has seen."""

import json
import random
import re

import pytest
import uvloop
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.cli.inspect import report
from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.leave_one_out import without
from p2pnode.config.site.home import Home
from p2pnode.export import contribution_words
from p2pnode.export.checked_contributions import contradiction
from p2pnode.export.contributions import Contributions, contributions_of
from p2pnode.legacy.formats import NewerFormat
from p2pnode.monitoring.history import History
from p2pnode.node.rounds.certified.certificate import record_beside
from p2pnode.node.runtime.tally import RunCounts
from p2pnode.protocols.header import Slot
from tests.loopback import LogBook
from tests.p2pnode.node.rounds.certified.test_certificate import GENESIS, MANIFEST
from tests.p2pnode.node.rounds.scores.test_scoreboard import homes_for, make, play, state, to_the_end
from tests.quotations import assert_quoted
from tests.raising import raises

DIGEST = MANIFEST.digest.hex()
PART = {"counted": 3, "eligible": 3, "weight": 1.0}
RECORD = {
    "network": GENESIS.network.hex(),
    "model": DIGEST,
    "stated_by": "a",
    "unit": "round",
    "rounds": 3,
    "seen": [[1, 3]],
    "aggregations": 3,
    "missed": 0,
    "masked": False,
    "by_samples": False,
    "members": dict.fromkeys("abcd", PART),
}


def command(*words):
    done = CliRunner().invoke(app, list(map(str, words)))
    return done.exit_code, " ".join(done.output.split())


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    """node3 starts after round 8 of 9, and node0 restarts after round 7. The network keeps the model of round 6."""
    homes = homes_for(tmp_path_factory.mktemp("late"), keep_best=True)
    workers = [make(home).worker for home in homes]
    play(workers[:3], until=7)
    workers[0].save()
    workers[0] = make(homes[0]).worker
    play(workers[:3], until=8)
    workers[3].adopt(workers[0].position, state(workers[0]))
    for worker in workers:
        worker.save()
    uvloop.run(to_the_end(homes))
    return homes


@pytest.mark.long
def test_member_that_counted_only_after_the_best_round_is_plain_to_see(homes, tmp_path):
    file, warning = tmp_path / "model", "node3 counted in none of 6 rounds, so this run trained the model without"
    for words in (("export", homes[0].path, file), ("verify-model", file, "--genesis", homes[0].genesis)):
        code, text = command(*words)
        assert code == 0
        assert re.search(r"node2 in 6 of 6 rounds \(100%\), weight \d+% node3 in 0 of 6 rounds \(0%\) ", text)
        assert warning in text
        assert "are not signed, and only member node0 states them" in text
        record = json.loads(command(*words, "--json")[1])["contributions"]
        assert [part["share"] for part in record["members"].values()] == [1, 1, 1, 0]
        assert (record["rarely_counted"], record["covered"], record["signed"]) == (["node3"], 6, False)
    assert warning in report.write(homes[0].path).read_text(encoding="utf-8")
    names = r"\b(node\d|[a-d])\b|\S*/(?=model)|\.safetensors|table after 60 steps"
    assert_quoted("docs/reference/exports.md", "counted in none", command("export", homes[0].path, file)[1], names)


@pytest.mark.long
def test_node_that_took_the_model_from_its_peers_states_no_counts(homes, tmp_path):
    text = command("export", homes[3].path, tmp_path / "model")[1]
    assert "covers none of the model's 6 rounds" in text
    assert "node3 did not train in 6 of 6 rounds" in text
    assert "%" not in text


@pytest.mark.long
def test_model_without_a_record_verifies_and_one_with_a_false_record_does_not(homes, tmp_path):
    command("export", homes[0].path, file := tmp_path / "model")
    verify = ["verify-model", str(file), "--genesis", str(homes[0].genesis)]
    Contributions(**RECORD).save(record_beside(file))
    assert CliRunner().invoke(app, verify).exit_code == 1
    record_beside(file).unlink()
    code, text = command(*verify)
    assert (code, "no record of whose data it has" in text) == (0, True)


def tally_of(home, genesis):
    history = History([member.name for member in genesis.members], 0, genesis.resolved_recipe, genesis.f, 10)
    tally = RunCounts(home, genesis, history, LogBook())
    tally.resume(0)
    return tally


def with_steps(steps):
    return GENESIS.model_validate(GENESIS.model_dump() | {"training": GENESIS.training.model_dump() | {"steps": steps}})


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_record_equals_a_plain_count_through_gaps_restarts_and_a_removal(tmp_path, seed):
    draw, home, steps = random.Random(seed), Home(tmp_path), 12
    first = with_steps(steps)
    change = ChangeDocument(network=first.network.hex(), remove=("b",), f=0)
    second = next_genesis(first, change, draw.randrange(1, steps))
    genesis, tally, best, rounds = first, tally_of(home, first), None, {}
    for step in range(steps):
        if step == second.first_step or draw.random() < 0.2:
            genesis = second if step >= second.first_step else first
            tally.end_step()
            tally = tally_of(home, genesis)
            tally.count(Slot(max(rounds, default=0) - 1), [0], [0], {0: 9.0}, 0)  # it repeats a round
        best = step if draw.random() < 0.3 else best
        if draw.random() < 0.8:
            names = [member.name for member in genesis.members]
            weights = {peer: draw.uniform(0.1, 1.2) for peer in range(len(names)) if draw.random() < 0.7}
            tally.count(Slot(step), range(len(names)), weights.keys(), weights, best)
            rounds[step + 1] = names, {names[peer]: weight for peer, weight in weights.items()}
    tally.end_step()
    for end in {steps, steps if best is None else best}:
        home.result.write_text(json.dumps({"certified": True, "scores": {"best": {"round": end}}}))
        record = contributions_of(home, second, "a", steps, DIGEST)
        seen = [one for number, one in rounds.items() if number <= end]
        assert (record.rounds, record.covered) == (end, len(seen))
        assert record.members.keys() == {*"acd", *(name for names, _ in seen for name in names)}
        for name, part in record.members.items():
            weights = [used[name] for _, used in seen if name in used]
            assert (part.counted, part.eligible) == (len(weights), sum(name in names for names, _ in seen))
            assert part.weight == (pytest.approx(min(1, sum(weights) / len(weights)), abs=0.006) if weights else None)
        assert end < steps or contradiction(record, DIGEST, [first, second]) is None
        assert end < steps or contradiction(record, DIGEST, [second]) is None
        record.save(tmp_path / "record")
        assert Contributions.load(tmp_path / "record") == record


def test_counts_of_an_earlier_release_give_no_weights_and_none_for_an_earlier_round(tmp_path):
    home, counts = Home(tmp_path), dict.fromkeys("abc", 3)
    earlier = {"last": [2, 0, 0], "aggregated": counts, "included": counts, "seen": [[1, 3]]}
    home.tally.write_text(json.dumps({"version": 1, "network": GENESIS.network.hex(), **earlier}))
    parts = contributions_of(home, GENESIS, "a", 3, DIGEST).members.values()
    assert [(part.counted, part.weight) for part in parts] == [(3, None)] * 3 + [(0, None)]
    assert contributions_of(home, GENESIS, "a", 2, None) is None


@pytest.mark.parametrize(
    ("changed", "problem"),
    [
        ({"model": "0" * 64}, "another model"),
        ({"rounds": 4}, "the members signed 3"),
        ({"by_samples": True}, "weighting"),
        ({"stated_by": "e"}, "no member"),
        ({"members": dict.fromkeys("abc", PART)}, "leaves out the member d"),
        ({"members": dict.fromkeys("abcde", PART)}, "e was never a member"),
    ],
)
def test_record_that_contradicts_the_signed_facts_is_false(changed, problem):
    assert contradiction(Contributions(**RECORD), DIGEST, [GENESIS]) is None
    assert problem in contradiction(Contributions(**RECORD | changed), DIGEST, [GENESIS])


def test_member_cannot_count_after_its_removal():
    second = next_genesis(GENESIS, ChangeDocument(network=GENESIS.network.hex(), remove=("b",), f=0), 2)
    record = Contributions(**RECORD | {"network": second.network.hex()})
    assert contradiction(record, DIGEST, [GENESIS, second]) == "b was a member in only 2 rounds"


@pytest.mark.parametrize(
    "changed",
    [
        {"stated_by": "a\n"},
        {"members": {"\x1b[2J": PART}},
        {"members": {"a": PART | {"counted": 4}}},
        {"members": {"a": PART | {"weight": 1.5}}},
        {"members": {f"m{number}": PART for number in range(5000)}},
        {"seen": [[1, 2], [2, 2]]},
        {"seen": [[1, 2]]},
        {"masked": True},
        {"rounds": 10**30},
        {"unit": "ROUND"},
        {"remarks": "checked"},
    ],
    ids=lambda changed: next(iter(changed)),
)
def test_impossible_record_is_refused_without_control_characters(tmp_path, changed):
    (file := tmp_path / "record").write_text(json.dumps(RECORD | changed))
    with raises("settings.invalid", match="Remedy: get this file again") as refusal:
        Contributions.load(file)
    assert all(line.isprintable() for line in str(refusal.value).split("\n"))


def test_record_of_a_later_release_is_refused_by_name(tmp_path):
    (file := tmp_path / "record").write_text('{"version": 3}')
    with pytest.raises(NewerFormat):
        Contributions.load(file)


def test_member_that_is_left_out_gets_no_warning_and_cannot_be_hidden_or_credited(tmp_path):
    genesis = without(GENESIS, "a")
    members = RECORD["members"] | {"a": {"counted": 0, "eligible": 3, "weight": None}}
    values = RECORD | {"network": genesis.network.hex(), "members": members, "missed": 1}
    record, hiding = Contributions(**values, left_out="a"), Contributions(**values)
    assert contradiction(record, DIGEST, [genesis]) is None
    assert contradiction(hiding, DIGEST, [genesis])
    text = contribution_words.after_verification(record.as_json())
    assert ("a in 0 of 3 rounds (0%); this run leaves it out" in text, "warning" in text) == (True, False)
    with pytest.raises(ValueError, match="b is left out"):
        Contributions(**values, left_out="b")
    for one in (record, hiding):
        one.save(file := tmp_path / "record")
        saved = json.loads(file.read_text())
        assert (saved["version"], "left_out" in saved, Contributions.load(file)) == (2, one is record, one)


def test_large_network_shows_the_members_that_counted_least():
    members = {f"m{number}": PART | {"counted": 200, "eligible": 200} for number in range(40)}
    members["m39"] = members["m39"] | {"counted": 1}
    record = Contributions(**RECORD | {"rounds": 300, "seen": [[1, 200]], "aggregations": 200, "members": members})
    text = contribution_words.after_verification(record.as_json())
    assert text.startswith("\ncounted  m39 in   1 of 200 rounds (1%)")
    assert all(words in text for words in ("and 24 more", "only 200 of the model's 300", "m39 counted in only 1 of"))
