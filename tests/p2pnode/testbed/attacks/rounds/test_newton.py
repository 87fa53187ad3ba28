"""The attacks of a real node reach the sums of Newton's method, or are refused."""

import asyncio

import numpy as np
import pytest
import torch

from p2pnode.export.estimates import read_estimates
from p2pnode.node.rounds.newton.masked import MaskedNewtonSection
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.runtime.build import build_node
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.testbed.attacks.aiming.aimed import Aimed
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.testbed.attacks.registry import BACKDOORS, POISONS, parse
from p2pnode.testbed.attacks.rounds import masks
from tests.continued import add_rows, homes_in, places, task_of
from tests.loopback import LogBook
from tests.raising import raises
from tests.running_nodes import run_all

pytestmark = pytest.mark.long


@pytest.fixture
def init(call, tmp_path):
    def run(names, *options):
        tables = [f"--table={add_rows(tmp_path / f'{name}.csv', seed, 80)}" for seed, name in enumerate(names)]
        data = *tables, "--target=ill", "--ignore=days", "--no-compare"
        code, _, err = call("init", tmp_path / "net", *places(names), *data, *options)
        assert code == 0, err
        return homes_in(tmp_path / "net", names)

    return run


def run_under(homes, *attacks, steps=None):
    """The last member attacks. All stop after so many steps."""

    def node(home, *corruption):
        return build_node(home, LogBook(), *corruption, on_step=lambda step: step.step == steps and step.stop())

    async def work():
        liar = byzantine(homes[-1], attacks, [homes[-1].path.name])
        await run_all(*map(node, homes[:-1]), node(homes[-1], liar.tamper, liar.prepare))

    asyncio.run(work())


@pytest.mark.parametrize("lies", [(), ("false-matrices", "false-findings")], ids=["alone", "with lies"])
def test_false_vector_counts_with_a_copied_or_a_false_matrix(init, monkeypatch, lies):
    homes, seen, receive = init("abcd", "--f=1", f"--steps={14 if lies else 2}"), {}, PlainNewtonSection.receive

    def record(section, agreed):
        receive(section, agreed)
        if len(section.contributions) == 4:
            *honest, own = (part for _, part in sorted(agreed.parts(section).items()))
            vectors = [section.format.decode(part[: section.format.nbytes]) for part in (*honest, own)]
            matrix = algebra.symmetric(section.triangle_in(own))
            seen[agreed.slot.step] = vectors, np.linalg.matrix_rank(matrix, 1e-2), section.contributions[3].share

    monkeypatch.setattr(PlainNewtonSection, "receive", record)
    run_under(homes, "sign-flip", *lies)
    assert seen
    for (*honest, false), rank, share in seen.values():
        assert false == pytest.approx(-np.mean(honest, axis=0), abs=1e-4)
        assert (share > 0, rank == 1) == (True, bool(lies))
    if lies:
        ward = read_estimates(homes[0])["terms"][-1]
        assert (ward["p_value"] < 1e-6, ward["holds"]) == (True, False)


def test_climber_pulls_against_the_gradient_of_its_own_table(init, monkeypatch):
    homes, cosines, compute = init("abcd", "--f=1", "--steps=2"), [], Aimed.__call__

    def record(attack, context):
        false = compute(attack, context)
        cosines.append(torch.cosine_similarity(false - context.honest[1:].mean(0), context.own, dim=0).item())
        return false

    monkeypatch.setattr(Aimed, "__call__", record)
    run_under(homes, "climb")
    assert cosines[0] == pytest.approx(-1, abs=1e-4)


def test_masked_attacker_takes_turns_as_the_fit_does_and_leaves_the_padding_empty(init, monkeypatch):
    homes, sent, rounded = init("abcde", "--f=1", "--secure-aggregation"), [], masks.rounded
    monkeypatch.setattr(masks, "rounded", lambda *given: sent.append(given[1]) or rounded(*given))
    lies, entries_of = [], MaskedNewtonSection.entries_of
    monkeypatch.setattr(MaskedNewtonSection, "entries_of", lambda *given: lies.append(given[1]) or entries_of(*given))
    run_under(homes, "huge=7", "false-matrices=indefinite", steps=3)
    size, (*gradients, matrix) = len(lies[0]), sent[:3]
    assert [vector[vector != 0].tolist() for vector in gradients] == [[7] * (size + 1)] * 2
    assert np.flatnonzero(matrix < 0).tolist() == [algebra.triangle_size(size)]


def test_each_attack_on_data_changes_the_sums_of_the_model(init):
    task = task_of(init("ab")[0])
    module = task.model(0)
    with torch.no_grad():
        next(module.parameters())[1] = 1
    point = np.zeros(next(module.parameters()).shape[1] + 1)
    honest = task.site_model(module, is_sent=True).gradient(point, point)[0]
    for attack in ("label-flip", "false-labels", "erase-class", *POISONS, *BACKDOORS):
        false = poisoned(task, [attack]).site_model(module, is_sent=True).gradient(point, point)[0]
        assert np.linalg.norm(false - honest) > 0.3 * np.linalg.norm(honest), attack


@pytest.mark.parametrize(
    ("option", "attack", "code"),
    [
        ("--no-newton", "false-matrices", "attack.needs-newton"),
        ("--secure-aggregation", "false-findings", "attack.needs-estimates"),
    ],
)
def test_lie_about_sums_that_the_network_lacks_is_refused(init, option, attack, code):
    with raises(code):
        byzantine(init("abc", option)[0], [attack], [])


def test_lie_about_the_matrix_is_named_by_a_word():
    with raises("attack.invalid-parameter", match="signal or step"):
        parse("false-matrices=1")
