"""Owner and node exchange changes by files, whatever runs at once and whatever a crash left."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pnode.config.site.home import Home
from p2pnode.storage import proposals as files
from p2pnode.storage.proposals import Proposal, Proposals
from tests.p2pnode.config.test_changes import GENESIS, change, follows
from tests.raising import raises


def wanted(home):
    """What the node reads. No file may be damaged."""
    return files.approved(home, pytest.fail)


def test_node_reads_what_its_owner_approves(tmp_path):
    home, one, other = Home(tmp_path), change(remove=["n1"]), change(lr=0.5)
    assert wanted(home) == {}
    for each in (one, other, one):
        files.approve(home, each)
    assert wanted(home) == {one.digest: one, other.digest: other}
    with raises("home.not-found", match="`p2pnode keygen`"):
        files.approve(Home(tmp_path / "none"), one)


def test_node_may_read_what_its_owner_approves_by_sudo(tmp_path, monkeypatch):
    home, one, given = Home(tmp_path), change(lr=0.5), {}
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "chown", lambda path, *owner: given.update({path: owner}))
    files.approve(home, one)
    owner = tmp_path.stat().st_uid, tmp_path.stat().st_gid
    assert given == {home.approved: owner, home.approved / f"{one.digest.hex()}.json": owner}


def test_damaged_or_unfinished_files_are_left_out_and_reported(tmp_path):
    home, one, reported = Home(tmp_path), change(lr=0.5), []
    files.approve(home, one)
    folder = Home(tmp_path).approved
    (folder / "half.json").write_bytes(one.encoded[:40])
    (folder / "folder.json").mkdir()
    (folder / "unfinished.json.new").write_bytes(one.encoded[:40])
    assert files.approved(home, lambda path, why: reported.append(path.name)) == {one.digest: one}
    assert reported == ["folder.json", "half.json"]


def test_commands_at_once_disturb_neither_each_other_nor_the_node(tmp_path):
    home, changes = Home(tmp_path), [change(steps=number) for number in range(20)]

    def command():
        for one in changes * 3:
            files.approve(home, one)

    with ThreadPoolExecutor(3) as pool:
        running = [pool.submit(command) for _ in range(3)]
        while not all(one.done() for one in running):
            wanted(home)
        for one in running:
            one.result()
    assert len(wanted(home)) == len(changes)


def test_approvals_end_with_their_network(tmp_path):
    home, old, following = Home(tmp_path), change(lr=0.5), follows(lr=0.5)
    for each in (old, new := change(following, lr=0.1)):
        files.approve(home, each)
    files.forget(home, [GENESIS.network])
    assert wanted(home) == {new.digest: new}


def test_owner_reads_what_the_node_knew_last(tmp_path):
    home = Home(tmp_path)
    assert files.load_proposals(home) is None
    state = Proposals(step=7, proposals=(Proposal(change=change(remove=["n1"]), approved=("n0", "n2")),))
    files.save_proposals(home, state)
    assert files.load_proposals(home) == state
    path = Home(tmp_path).proposals
    path.write_bytes(path.read_bytes()[:-9])
    with raises("file.not-json", match=r"proposals\.json.*delete"):
        files.load_proposals(home)
