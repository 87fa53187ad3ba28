import json
import re
from collections import defaultdict

import pytest

from p2pnode.cli.study import planning
from p2pnode.testbed.planning.cost_model import Calibration, parameter_count

pytestmark = pytest.mark.long


@pytest.mark.parametrize("what", planning.LISTS)
def test_lists_are_printed_as_table_and_json(call, what):
    code, out, _ = call("list", what)
    assert code == 0
    names = [entry["name"] for entry in json.loads(call("list", what, "--json")[1])]
    assert len(names) >= 3
    assert all(name in out for name in names)


def test_unknown_list_is_rejected(rejected):
    assert "refused rulez: no such list. Remedy: choose one of rules, attacks, recipes, tasks" in rejected(
        "list", "rulez"
    )


def test_plan_estimates_a_network(call, measured_once):
    code, out, _ = call("plan", "--nodes", 5, "--byzantine", 1, "--link", "1Gbit", "--certify", "--json")
    plan = json.loads(out)
    assert plan["closing_round"] == {"bytes": 76_960, "seconds": pytest.approx(0.00061568)}
    assert code == 0
    assert (plan["parameters"], plan["exchanges"][0]["needs"]) == (4810, "n ≥ 4f+1")
    assert [(limit["unit"], limit["status"]) for limit in plan["limits"]] == [("G", "proven")] * 3
    assert plan["seconds"] >= 8 * plan["bytes"] / 1e9
    code, out, _ = call("plan", "--nodes", 5, "--byzantine", 1)
    assert code == 0
    assert "without protection" in out
    assert "0.577 G" in out
    assert [claim["name"] for claim in plan["guarantees"]["measured"]] == ["convergence"]
    assert any("only measured" in line and "convergence" in line for line in out.splitlines())


def test_plan_proposes_local_steps_for_slow_links(call, measured_once):
    code, out, _ = call("plan", "--nodes", 5, "--byzantine", 1, "--link", "1Mbit", "--steps", 64, "--local-steps", 1)
    assert code == 0
    assert "--local-steps 4 --steps 16" in out


def test_invalid_plan_is_rejected_before_measuring(rejected, no_sockets):
    for wrong, remedy in (
        (("--nodes", 4), "use n ≥ 5 nodes"),
        (("--nodes", 2, "--byzantine", 2), "choose fewer"),
        (("--link", "fast"), "write 100Mbit or 1Gbit"),
        (("--vectors", "carrier-pigeon"), "choose tls or plain"),
    ):
        assert remedy in rejected("plan", *wrong)


def test_plan_refuses_a_certificate_that_the_network_cannot_make(rejected):
    assert "to 128 members" in rejected("plan", "--nodes", 129, "--certify")


def test_plan_with_overlap_says_whether_the_rounds_hide_the_exchange(call, monkeypatch):
    machine = Calibration(0.1, defaultdict(float), 1e-4, 1e-4, 1e-9, 1e-9, 1e-5, 0.0, 2.0)
    monkeypatch.setattr("p2pnode.testbed.planning.plan.calibrate", lambda *_, **__: machine)

    def told(*options):
        code, out, _ = call("plan", "--nodes", 4, *options)
        assert code == 0
        return " ".join(out.replace("│", " ").split())

    slow = ("--link", "1Mbit", "--recipe", "consensus")
    off = told(*slow, "--steps", 500)
    [needed] = re.findall(r"overlap off; .* and (\d+) local steps hide it", off)
    assert re.search(rf"proposal --overlap --local-steps {needed} .* a little less accurate", off)
    assert re.search("the rounds have fewer.* perhaps less accurate", told(*slow, "--overlap", "--steps", 32))
    assert re.search("overlap on; .* the rounds have enough", told("--link", "1Gbit", "--overlap"))
    assert "--overlap would save less" in told("--link", "1Gbit", "--recipe", "consensus", "--steps", 1)
    assert "on; it saves time only between machines" in told("--overlap")
    assert "overlap on; an exchange" in told("--link", "1Mbit", "--recipe", "trimmed", "--byzantine", 0, "--overlap")


def test_plan_takes_a_number_of_parameters_and_prints_no_exponents(call, monkeypatch):
    def calibrate(subject, recipe, nodes, f, aggregations, **_):
        return Calibration(0.0, dict.fromkeys(aggregations, 1e4), 1e-5, 1e-4, 1e-9, 1e-9, 1e-5, 0.0, cores=2)

    monkeypatch.setattr("p2pnode.testbed.planning.plan.calibrate", calibrate)
    options = "plan", "--nodes", 100, "--byzantine", 33, "--recipe", "consensus", "--link", "1Gbit", "--parameters"
    plan = json.loads(call(*options, "1B", "--json")[1])
    assert (plan["parameters"], plan["devices"], plan["proposal"]) == (10**9, [], None)
    assert plan["bytes"] == pytest.approx(99 * 0.25e9, rel=0.02), "a large model's updates have 2 bits"
    for size, traffic in (("1B", "24.8 GB"), ("1T", "24.8 TB")):
        code, out, _ = call(*options, size)
        assert code == 0
        assert traffic in out
        assert not re.search(r"\de[+-]\d", out)


@pytest.mark.parametrize(
    ("text", "count"),
    [("25000", 25_000), ("1,000,000", 10**6), ("1.5M", 1_500_000), ("7b", 7 * 10**9), ("3e8", 3 * 10**8)],
)
def test_number_of_parameters_is_read_as_people_write_it(text, count):
    assert parameter_count(text) == count


def test_unusable_number_of_parameters_is_rejected(rejected):
    for text in ("0", "-5", "1.5", "1,5M", "many", "nan", "9e99", ""):
        assert "125M or 7B" in rejected("plan", f"--parameters={text}")
    assert "cannot take --task" in rejected("plan", "--parameters", "1M", "--task", "mnist")
    assert "cannot take a script" in rejected("plan", "--parameters", "1M", "--", "python", "train.py")


def test_plan_fits_only_a_default_batch_to_a_nodes_samples(call, rejected, measured_once):
    assert call("plan", "--nodes", 64, "--link", "1Gbit")[0] == 0
    assert "22 or fewer" in rejected("plan", "--nodes", 64, "--local-batch", 32)
