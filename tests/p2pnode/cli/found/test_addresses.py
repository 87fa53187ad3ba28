"""A wrong address is told where it appears, and `members address` corrects it."""

import re
import shlex
import signal

import pytest

from p2pnode.cli.found.address_notes import of_abandoned_homes
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.founding.homes import configure, negotiating
from tests.consortium import invitations, short_names
from tests.loopback import found_network, free_ports

ELSEWHERE = "203.0.113.13:7000"
"""No test dials this address, which the machine lacks."""


def test_member_moves_with_its_relay_and_port_and_the_network_stays(call, tmp_path):
    genesis, (home, *_) = found_network(tmp_path, 3)
    first, second, third = genesis.members
    relayed = third.model_copy(update={"address": None, "relays": (f"ws://{first.address}/{'t' * 32}",)})
    genesis.model_copy(update={"members": (first, second, relayed)}).save(home.genesis)
    for word in ("moved", "already"):
        assert word in call("members", "address", home.path, f"node0={second.address}", f"node1={first.address}")[1]
        moved = Genesis.load(home.genesis)
        assert moved.network == genesis.network
        assert [one.where for one in moved.members] == [second.address, first.address, f"relay ws://{second.address}"]
        assert Member.load(home.member_card).address == NodeConfig.load(home.config).listen == second.address


def test_site_behind_a_forwarded_port_gets_a_note_and_keeps_its_own_port(call, tmp_path):
    _, (home, _) = found_network(tmp_path, 2)
    configure(home, {"listen": "0.0.0.0:81"})
    code, _, err = call("members", "address", home.path, f"node0={ELSEWHERE}")
    assert (code, "[address.not-here]" in err, NodeConfig.load(home.config).listen) == (0, True, "0.0.0.0:81")
    assert Genesis.load(home.genesis).members[0].address == ELSEWHERE


def test_refused_correction_changes_nothing(rejected, tmp_path):
    genesis, (home, _) = found_network(tmp_path, 2)
    correct, before = ("members", "address", home.path, "node0=127.0.0.1:1"), home.config.read_bytes()
    assert "no such member" in rejected(*correct, "x=127.0.0.1:2")
    assert "has this address" in rejected(*correct, "node1=127.0.0.1:1")
    for text in ("node1", "node1=127.0.0.1", "node1=HOST:7000"):
        assert "NAME=HOST:PORT" in rejected(*correct, text)
    with negotiating(home):
        assert "another command" in rejected(*correct)
    assert (Genesis.load(home.genesis), home.config.read_bytes()) == (genesis, before)


@pytest.mark.long
def test_wrong_line_and_wrong_address_are_told_and_mended(forks, call, tmp_path):
    a, b, c = (f"127.0.0.1:{port}" for port in free_ports(3))
    with forks.within(tmp_path) as start:
        founder = start("invite", "a", f"--site=b={b},c={c}", f"--address={a}", "--steps=2")
        lines, home = invitations(founder), tmp_path / "b"
        wrong = start("join", lines["c"], f"--home={home}", f"--address={ELSEWHERE}", "--yes")
        founder.wait_for(f"repeat its command with `--address {c}`")
        wrong.kill(signal.SIGINT)
        assert "if this machine is not c" in wrong.err
        mistyped = start("join", lines["b"], f"--home={home}", f"--address={ELSEWHERE}", "--yes")
        founder.wait_for("the line of c works again")
        short_names(founder, mistyped, start("join", lines["c"], f"--address={c}", "--yes"))
        assert f"`p2pnode members address {home} b=" in mistyped.err
        start(*shlex.split(re.search("`p2pnode (members address .*?)`", founder.err)[1])).ends(0)

        proposer = start("next", "propose", "a", "--steps=3")
        proposer.wait_for("waiting")
        asked = start("next", "approve", str(home), "--from=a").ends(2).err
        assert "repeat this command then [address.not-here]" in asked
        assert f"if this site is at {b}, run `p2pnode members address {home} b={b}`" in asked
        assert call("members", "address", home, f"b={b}")[0] == 0
        assert "[address." not in start("next", "approve", str(home), "--from=a").ends(2).err


def test_home_that_a_wrong_line_has_left_behind_is_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, (left, waiting, joined) = found_network(tmp_path, 3)
    for home in (left, waiting, joined):
        home.founding.mkdir()
    for home in (left, waiting):
        home.genesis.unlink()
    with waiting.lock():
        assert ["`--home node0`" in note.remedy for note in of_abandoned_homes("b")] == [True]
        assert of_abandoned_homes("node0") == []
