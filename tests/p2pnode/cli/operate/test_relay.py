"""`p2pnode relay` as a process, and the commands that take its URL."""

import json
import stat
import subprocess
import sys
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from p2pnode.config.genesis import Member
from p2pnode.config.relay_url import RelayUrl
from p2pnode.network.relay.service import _public_host
from p2pnode.testbed.testnet.testnet import free_ports
from tests.relays import certificate_file

URL = f"wss://relay.test:443/{'t' * 24}"


@contextmanager
def relay(*arguments):
    """The process and its first line. SIGTERM ends it well."""
    command = [sys.executable, "-m", "p2pnode", "relay", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, process.stdout.readline().strip()
        finally:
            process.terminate()
    assert process.returncode == 0


def page(address, path):
    connection = HTTPConnection(address, timeout=30)
    connection.request("GET", path)
    return connection.getresponse().read().decode()


@pytest.mark.long
def test_relay_keeps_its_url_answers_probes_and_loads_no_torch(tmp_path):
    folder, address = tmp_path / "relay", f"127.0.0.1:{free_ports(1)[0]}"
    with relay(folder, "--listen", address) as (process, url):
        assert str(RelayUrl.parse(url)) == f"ws://{address}"
        assert json.loads(page(address, "/healthz")) == {"healthy": True}
        assert "p2pnode_relay_connections_max 512" in page(address, "/metrics")
        if (maps := Path(f"/proc/{process.pid}/maps")).exists():
            assert "libtorch" not in maps.read_text()
    with relay(folder, "--listen", address, "--hide-token") as (_, shown):
        assert (shown, (folder / "url").read_text()) == (f"ws://{address}", f"{url}\n")
    assert stat.S_IMODE((folder / "url").stat().st_mode) == 0o600


def test_host_of_the_url_is_the_certified_or_the_earlier_one(tmp_path):
    pem, earlier = certificate_file(tmp_path / "relay.pem", "certified.test"), RelayUrl.parse(URL)
    assert _public_host("0.0.0.0:443", pem, earlier) == "certified.test"
    assert _public_host("[::]:443", None, earlier) == "relay.test"
    assert _public_host("0.0.0.0:443", None, None) != "0.0.0.0"


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["--listen", "7443"], "write HOST:PORT"),
        (["--key", "k.pem"], "give --certificate"),
        (["--certificate", "missing.pem"], "No such file"),
        (["--listen", "127.0.0.1:0", "--address", "https://a"], "no address"),
        (["--listen", "127.0.0.1:0", "--address", "wss://a/b c"], "in the path"),
        (["--trusted-proxy", "proxy.test"], "write it as 127.0.0.1"),
    ],
)
def test_wrong_option_is_refused(call, tmp_path, arguments, cause):
    code, _, error = call("relay", tmp_path, *arguments)
    assert (code, cause in error) == (2, True)


def test_whole_url_as_the_address_is_refused_without_showing_its_token(call, tmp_path):
    (tmp_path / "url").write_text(URL)
    code, _, error = call("relay", tmp_path, "--listen", "127.0.0.1:0", "--address", URL)
    assert (code, "contains the relay's token" in error, "t" * 24 in error) == (2, True, False)


@pytest.mark.long
def test_cards_with_relays_make_a_genesis_whose_relay_plan_names(call, tmp_path, measured_once):
    cards = [tmp_path / name / "card.json" for name in "abcd"]
    for card in cards:
        assert call("keygen", card.parent, "--name", card.parent.name, "--relay", URL)[0] == 0
    assert (Member.load(cards[0]).address, Member.load(cards[0]).relays) == (None, (URL,))
    assert call("keygen", tmp_path / "e", "--relay", "wss://relay.test")[0] == 2
    new = ("genesis", "new", *cards, "--f", 1, "--recipe", "consensus", "--out", genesis := tmp_path / "genesis.json")
    assert "could read them" in call(*new, "--vectors", "plain")[2]
    assert call(*new)[0] == 0
    code, out, error = call("plan", "--genesis", genesis, "--json")
    assert (code, json.loads(out)["nodes"], json.loads(out)["sole_relays"]) == (0, 4, ["wss://relay.test:443"])
    assert "the network stops if the relay wss://relay.test:443 does" in error
    assert "t" * 24 not in out + error + call("genesis", "show", genesis)[1]
