"""`members invite` and `join` in a run that has begun, at a relay on loopback."""

import json
import shutil
import signal

import pytest

from tests.consortium import invitations

pytestmark = pytest.mark.long


STEP = r"\] step "


def proposal_of(command):
    return command.ends().wait_for(r"members approve HOME (\w+)")[1]


@pytest.mark.nightly
def test_finished_run_with_masks_goes_on_with_an_invited_site_at_a_moved_relay(sites):
    relay, url = sites.open_relay()
    sites.found("abc", f"--relay={url}", "--secure-aggregation", "--keep-best")
    sites.certified_model("abc")
    relay.kill()
    _, url = sites.open_relay()
    for moving in [sites.start("members", "relay", name, url) for name in "abc"]:
        moving.ends()
    before = sites.files("a")
    assert "add --steps +100" in sites.start("members", "invite", "a", "--site=d").ends(2).err
    assert sites.files("a") == before

    invite = ("members", "invite", "a", "--site=d", "--steps=+3")
    inviter = sites.start(*invite)
    text = invitations(inviter)["d"]
    inviter.kill(signal.SIGINT)
    inviter = sites.start(*invite)
    assert invitations(inviter) == {"d": text}
    joining = sites.join("d", text)
    proposal = proposal_of(inviter)
    key = joining.wait_for(r"key (\w+); the members see it")[1]
    joining.kill()
    assert not sites.home("d").genesis.exists()
    joining = sites.join("d", text)
    assert proposal_of(sites.start(*invite)) == proposal

    nodes = {"a": sites.run("a")}
    for name, approving in {name: sites.start("members", "approve", name, proposal) for name in "bc"}.items():
        assert f"{key} of d" in approving.ends().err
        nodes[name] = sites.run(name)
    joining.ends()
    sites.certified_model("abcd", nodes)
    assert (list(sites.keys("b")), sites.genesis("d").training.steps) == (list("abcd"), 5)


def test_running_node_invites_a_member_that_lost_its_home(sites):
    _, url = sites.open_relay()
    sites.found("abcd", f"--relay={url}", "--f=1", "--steps=1000000", "--no-newton", "--patience=0.1")
    keys = sites.keys("a")
    *nodes, lost = [sites.run(name) for name in "abcd"]
    lost.wait_for(STEP)
    lost.kill()
    shutil.rmtree(sites.home("d").path)
    inviter = sites.start("members", "invite", "a", "--site=d", "--json")
    joining = sites.join("d", json.loads(inviter.wait_for(r"(\{.*)\n")[1])["invitations"]["d"])
    proposal = proposal_of(inviter)
    for approving in [sites.start("members", "approve", name, proposal) for name in "bc"]:
        assert "d gets a new key" in approving.ends().out
    assert "replaces that of the member d" in joining.ends().err
    assert [name for name, key in sites.keys("d").items() if key != keys[name]] == ["d"]
    assert "Remedy: stop it" in sites.start("members", "relay", "a", url).ends(2).err
    sites.run("d").wait_for(STEP)
    assert all(node.code is None for node in nodes)
