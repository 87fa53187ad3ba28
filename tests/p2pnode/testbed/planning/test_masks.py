import numpy as np

from p2pnode.config.recipe import build_recipe
from p2pnode.masking.scheme import Scheme
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.cost_model import Workload, tally, tolerated
from p2pnode.testbed.planning.guarantees import guarantees
from p2pnode.testbed.planning.masks import described, masked_round


def workload(n, f, length=10**6):
    committee = Committee(n, f)
    return Workload(committee, build_recipe("consensus", committee, secure_aggregation=True), length, 10, 1)


def test_member_sends_56_bits_a_parameter_to_each_peer_and_32_for_each_piece():
    assert [round(8 * tally(workload(n, f)).bytes / 10**6, -1) for n, f in ((5, 1), (9, 2))] == [260, 710]


def test_plan_names_t_the_members_that_it_needs_and_no_proof_of_robustness():
    network = workload(7, 2)
    assert "2 of the 2 tolerated attackers" in described(network.scheme)["warning"]
    assert [(one["needs"], one["tolerates"]) for one in tolerated(workload(4, 0))] == [("n ≥ 2f+3", 0)]
    found = guarantees(network.recipe, network.committee)
    assert {"secrecy", "bounded updates"} <= {claim.name for claim in found.proven}
    assert "robustness" in {claim.name for claim in found.measured}
    assert "no false vectors" not in {claim.name for claim in found.assumed}


def test_calibration_runs_a_whole_round():
    assert masked_round(Scheme(5, 1, 1, 300), np.ones(300, np.float32))().shape == (300,)
