"""From which genesis a home follows a running network that an inviter describes."""

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.node.membership.founding.homes import Applicant
from tests.loopback import found_network
from tests.raising import raises


def test_inviter_cannot_skip_the_approvals_by_naming_the_site_as_a_member(tmp_path):
    genesis, (home, *_) = found_network(tmp_path, 3)
    forged = genesis.model_copy(update={"members": genesis.members[:2]})
    with raises("member.key-exists"):
        Applicant(home, "node0", pytest.fail).trusted(forged)


def test_home_that_has_not_begun_its_run_follows_it_from_its_own_genesis(tmp_path):
    genesis, (home, *_) = found_network(tmp_path, 3)
    claimed = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), remove=("node0",)), 1)
    assert Applicant(home, "node0", pytest.fail).trusted(claimed) == genesis
