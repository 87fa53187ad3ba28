"""A masked run that may begin like an earlier one sums the same members first, or is refused."""

import asyncio
import random
from itertools import combinations

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument, expulsion, next_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node import repetition
from p2pnode.node.admission import findings
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.node.repetition import SumRecorder, changed_sums, repeated_sum, require_same_sum
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.rounds import sequence
from p2pnode.storage.homes.run_changes import delete, replace_genesis
from p2pnode.storage.homes.runs import Runs
from tests.loopback import LogBook, found_network, until
from tests.nodes.test_rounds import run_beside
from tests.raising import raises
from tests.running_nodes import make, take_steps

MASKED = {"name": "consensus", "secure_aggregation": True}
TRAINING = {"task": "digits", "steps": 2, "local_batch": 50, "momentum": 0.0, "lr": 0.05}
CODE = "masks.same-start"


def following(members, seed, f=0, recipe=MASKED, **training):
    values = {"seed": seed, "f": f, "recipe": recipe, "training": TRAINING | training}
    return genesis_of(values, [member.model_dump() for member in members])


def own_model(start):
    return {"task": "own", "model": {"parameters": 5, "layout": "0" * 64, "start": start * 64}}


def refusals(home, genesis):
    found = findings(home, NodeConfig.load(home.config), genesis)
    return [one.text for one in found if (one.code, one.verdict) == (CODE, "bad")]


def run(home, genesis):
    """As an earlier release, which kept no record of its sums."""
    replace_genesis(home, genesis, None)
    take_steps(home, genesis, 1)


def test_no_two_sums_from_one_model_differ_by_few_members(tmp_path):
    everyone, (home, *_) = found_network(tmp_path, 7, recipe=MASKED)
    accepted = refused = 0
    for seed in range(30):
        home.masked_sums.unlink(missing_ok=True)
        draw, sums = random.Random(seed), {"a": set(), "b": set()}
        for number in range(1, 7):
            members, start = everyone.members[: draw.choice([5, 6, 7])], draw.choice("ab")
            genesis = following(members, number, f := draw.choice([0, 1]), **own_model(start))
            if refusals(home, genesis):
                assert sums[start]
                refused += 1
                continue
            names = [member.name for member in members]
            summed = repeated_sum(Runs(home), genesis, ()) or draw.sample(names, len(names) - draw.randint(0, f))
            assert len(names) - f <= len(set(summed) & set(names)) == len(summed)
            SumRecorder(home, genesis, is_new=True)(0, sorted(map(names.index, summed)))
            accepted += bool(sums[start])
            sums[start].add(frozenset(summed))
            assert all(len(one ^ other) >= 3 for one, other in combinations(sums[start], 2))
    assert min(accepted, refused) > 20


@pytest.mark.parametrize(("seed", "start", "refused"), [(2, "a", True), (2, "b", False), (1, "b", True)])
def test_own_code_that_seeds_itself_is_a_repetition(tmp_path, seed, start, refused):
    first, (home, *_) = found_network(tmp_path, 4, recipe=MASKED)
    run(home, following(first.members, 1, **own_model("a")))
    assert bool(refusals(home, following(first.members[:3], seed, **own_model(start)))) == refused


def test_record_outlasts_the_deletion_of_its_run_and_binds_only_masked_runs(tmp_path):
    first, (home, *_) = found_network(tmp_path, 4, recipe=MASKED)
    run(home, first)
    SumRecorder(home, first, is_new=True)(0, range(4))
    delete(home, 1)
    following(first.members, 1).save(home.genesis)
    (text,) = refusals(home, following(first.members[:3], 1))
    assert "its sum had node3" in text
    assert not refusals(home, following(first.members[:3], 1, recipe={"name": "consensus"}))


def test_run_that_summed_nothing_binds_no_later_one(tmp_path):
    first, (home, *_) = found_network(tmp_path, 4, recipe=MASKED)
    SumRecorder(home, first, is_new=True)
    run(home, first)
    assert not refusals(home, following(first.members[:3], 1))


def test_masks_do_not_hide_a_newcomer_among_updates_that_were_readable(tmp_path):
    first, (home, *_) = found_network(tmp_path, 5, recipe=MASKED)
    run(home, following(first.members[:4], 1, recipe={"name": "consensus"}))
    assert [bool(refusals(home, following(first.members[:n], 2))) for n in (3, 4, 5)] == [False, False, True]


def test_run_from_a_later_round_repeats_the_sum_of_that_round(tmp_path):
    first, (home, *_) = found_network(tmp_path, 6, 1, recipe=MASKED)
    record = SumRecorder(home, first, is_new=True)
    for step in range(6):
        record(step, range(5 if step in (2, 3) else 6))
    for start, step, count in ("a", 1, 6), ("b", 3, 5), ("c", 4, 6):
        require_same_sum(home, first, step, genesis := following(first.members, 1 + step, 1, **own_model(start)))
        assert len(repeated_sum(Runs(home), genesis, ())) == count
    with raises(CODE):
        require_same_sum(home, first, 5, following(first.members[:5], 9, 1, **own_model("d")))


@pytest.mark.long
@pytest.mark.parametrize("first_count", [4, 5])
def test_real_nodes_open_the_same_first_sum_again_and_say_whom_they_await(tmp_path, monkeypatch, first_count):
    recipe = MASKED | {"local_steps": 1, "patience": 0.3 if first_count == 4 else 30.0, "patience_max": 0.0}
    first, homes = found_network(tmp_path, 5, 1, steps=1, recipe=recipe, shutdown_grace_s=1.0)
    sums, open_sum = set(), MaskedWork._open

    def watched(work, job):
        sums.add((work.member.network, (opened := open_sum(work, job)).members))
        return opened

    async def second_run():
        logs = [LogBook() for _ in homes]
        nodes = [build_node(home, log) for home, log in zip(homes, logs, strict=True)]
        early = nodes[:4] if first_count == 5 else nodes
        runs = [asyncio.create_task(node.run()) for node in early]
        if first_count == 5:
            await until(lambda: any("summed the masked updates of" in str(log.events) for log in logs), "a notice")
            runs.append(asyncio.create_task(nodes[4].run()))
        await asyncio.gather(*runs)

    monkeypatch.setattr(MaskedWork, "_open", watched)
    monkeypatch.setattr(sequence, "STUCK_S", 0.1)
    uvloop.run(run_beside([], [make(home) for home in homes[:first_count]]))
    second = following(first.members, 1, 1, recipe | {"patience": 0.3 if first_count == 5 else 1.0}, steps=1)
    for home in homes:
        replace_genesis(home, second, None)
    uvloop.run(second_run())
    assert sums == {(one.network, tuple(range(first_count))) for one in (first, second)}


def masked_fit(folder, count):
    """Returns eight cards, and a home in a masked run of Newton's method among the first of them."""
    everyone, (home, *_) = found_network(folder, 8, recipe=MASKED)
    data = {"target": {"name": "y", "categories": ["0", "1"]}, "columns": [{"name": "x"}], "statistics": "agreed"}
    recipe = MASKED | {"local_steps": 1}
    run(home, genesis := following(everyone.members[:count], 1, 0, recipe, task="table", data=data, newton=True))
    return everyone.members, home, genesis


def changed(genesis, members):
    add = tuple(one for one in members if one not in genesis.members)
    remove = tuple(sorted(one.name for one in genesis.members if one not in members))
    return next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), add=add, remove=remove), 1)


def test_no_two_networks_of_a_masked_fit_by_newton_differ_by_few_members(tmp_path, monkeypatch):
    cards, home, first = masked_fit(tmp_path, 4)
    assert "only by node4" in refusals(home, changed(first, cards[:5]))[0]
    assert "only by node3" in refusals(home, changed(first, cards[:3]))[0]
    accepted = 0
    for seed in range(20):
        draw, networks = random.Random(seed), [first]
        monkeypatch.setattr(repetition, "ended_networks", lambda _, networks=networks: networks[:-1])
        for _ in range(6):
            members = [cards[at] for at in sorted([0, *draw.sample(range(1, 8), draw.randint(2, 7))])]
            if {*members} != {*networks[-1].members}:
                after = changed(networks[-1], members)
                networks += [after] * (not [*changed_sums(home, networks[-1], after)])
        accepted += len(networks) - 1
        assert not any(0 < len({*one.members} ^ {*other.members}) < 3 for one, other in combinations(networks, 2))
    assert 20 < accepted < 100


def test_proven_equivocator_leaves_a_masked_fit_alone(tmp_path):
    cards, home, first = masked_fit(tmp_path, 5)
    assert (change := expulsion(first, "node4")).proven == ("node4",)
    assert not [*changed_sums(home, first, next_genesis(first, change, 1), [cards[4]])]
    assert [*changed_sums(home, first, changed(first, cards[:3]), [cards[4]])]
