"""The owner's wishes reach the node once, and a proof speaks for the owner where the genesis says so."""

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.site.home import Home
from p2pnode.node.membership.owner import TELL_EVERY_STEPS, Owner
from p2pnode.storage.proposals import approve, load_proposals
from tests.loopback import LogBook
from tests.p2pnode.config.test_changes import GENESIS, change


def test_new_wishes_for_this_network_are_taken_up_once(tmp_path):
    home = Home(tmp_path)
    owner = Owner(home, GENESIS, LogBook())
    assert owner.new_approvals(()) == []
    wanted, foreign = change(lr=0.5), ChangeDocument(network="0" * 64, lr=0.5)
    approve(home, wanted)
    approve(home, foreign)
    assert owner.new_approvals(()) == [wanted.encoded]
    assert owner.new_approvals(()) == []


def test_owner_is_told_of_changes_and_who_approves_them(tmp_path):
    home, wanted = Home(tmp_path), change(lr=0.5)
    owner = Owner(home, GENESIS, LogBook())
    owner.tell({wanted.encoded: (0, 2)}, 7)
    told = load_proposals(home)
    assert (told.step, told.proposals[0].approved) == (7, ("n0", "n2"))
    assert told.proposals[0].change == wanted


def test_owner_is_told_of_the_step_now_and_then(tmp_path):
    owner = Owner(Home(tmp_path), GENESIS, LogBook())
    for step, told in ((7, 7), (8, 7), (7 + TELL_EVERY_STEPS, 7 + TELL_EVERY_STEPS)):
        owner.tell({}, step)
        assert load_proposals(Home(tmp_path)).step == told


def test_damaged_file_is_logged_once(tmp_path):
    """The node looks every second."""
    home, log = Home(tmp_path), LogBook()
    approve(home, change(lr=0.5))
    (home.approved / "edited.json").write_text("{")
    owner = Owner(home, GENESIS, log)
    for _ in range(3):
        owner.new_approvals(())
    assert [details["file"] for details in log.of("file unusable")] == [str(home.approved / "edited.json")]


@pytest.mark.parametrize("expel", [True, False])
def test_proven_member_is_expelled_only_where_the_genesis_says_so(tmp_path, expel):
    genesis = GENESIS.model_copy(update={"expel": expel})
    owner = Owner(Home(tmp_path), genesis, LogBook())
    documents = owner.new_approvals([1])
    assert len(documents) == expel
    for document in documents:
        after = next_genesis(genesis, ChangeDocument.decode(document, "test"), 5)
        assert ("n1" in {member.name for member in after.members}, after.f) == (False, genesis.f - 1)
    assert owner.new_approvals([]) == []
