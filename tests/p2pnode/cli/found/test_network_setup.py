import json
import stat
from pathlib import Path

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import keys
from p2pnode.config.identity.keys import NodeKey, certified_key
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.storage.signer import DurableSigner
from p2pnode.system.network_name import network_name
from tests.own_code import written

pytestmark = pytest.mark.long


ADDRESSES = [part for i in range(5) for part in ("--address", f"n{i}=127.0.0.1:{7000 + i}")]


def test_keygen_creates_a_private_key_and_never_overwrites_one(call, rejected, tmp_path):
    home = Home(tmp_path / "a" / "alice")
    code, out, _ = call("keygen", home.path, "--name", "alice", "--json")
    result = json.loads(out)
    assert code == 0
    assert NodeKey.load(home.key).public_key.hex() == result["public_key"]
    assert certified_key(home.certificate.read_text(), "alice").hex() == result["public_key"]
    assert stat.S_IMODE(home.key.stat().st_mode) == 0o600
    DurableSigner(NodeKey.load(home.key), home.journal, b"n" * 32).close()
    before = home.key.read_bytes()
    assert "exists; move it away first, a key is never overwritten" in rejected("keygen", home.path)
    assert home.key.read_bytes() == before
    code, out, _ = call("keygen", tmp_path / "bob")
    assert NodeKey.load(Home(tmp_path / "bob").key).public_key.hex() in out
    assert call("keygen", "/proc/nowhere")[0] == 2


def test_genesis_is_created_from_join_cards(call, rejected, tmp_path):
    cards = []
    for i, name in enumerate("abcde"):
        code, out, _ = call("keygen", tmp_path / name, "--name", name, "--address", f"10.0.0.{i}:7000", "--json")
        result = json.loads(out)
        assert (code, result["name"], result["address"]) == (0, name, f"10.0.0.{i}:7000")
        cards.append(result["card"])
        assert NodeConfig.load(Home(tmp_path / name).config).listen == "0.0.0.0:7000"
    file = tmp_path / "genesis.json"
    code, out, err = call("genesis", "new", *cards, "--out", file, "--f", 1, "--steps", 9)
    assert (code, err) == (0, "")
    genesis = Genesis.load(file)
    assert network_name(genesis.network) in out
    assert [member.name for member in genesis.members] == list("abcde")
    assert (genesis.f, genesis.training.steps) == (1, 9)
    code, out, _ = call("genesis", "show", file, "--json")
    assert (code, json.loads(out)["network"]) == (0, genesis.network.hex())
    assert call("genesis", "new", *cards, "--out", file)[0] == 2
    assert "n ≥ 4f+1" in rejected("genesis", "new", *cards[:4], "--out", tmp_path / "g", "--f", 1)
    assert not (tmp_path / "g").exists()


def test_seal_and_unseal_encrypt_and_decrypt_the_key(call, rejected, tmp_path, monkeypatch):
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    home, secret, wrong = Home(tmp_path / "alice"), tmp_path / "secret", tmp_path / "wrong"
    secret.write_text("right\n")
    wrong.write_text("wrong\n")
    assert call("keygen", home.path)[0] == 0
    clear, key = home.key.read_bytes(), NodeKey.load(home.key).public_key
    assert call("seal", home.path, "--passphrase-file", tmp_path / "none")[0] == 2
    assert home.key.read_bytes() == clear
    code, out, _ = call("seal", home.path, "--passphrase-file", secret)
    assert (code, out.split()[:2]) == (0, ["sealed", str(home.key)])
    assert stat.S_IMODE(home.key.stat().st_mode) == 0o600
    assert NodeKey.load(home.key, lambda: b"right").public_key == key
    sealed = home.key.read_bytes()
    for command, file, reason in (
        ("seal", secret, "already sealed. Remedy: run `p2pnode unseal` first"),
        ("unseal", wrong, "wrong passphrase. Remedy: try again"),
    ):
        assert f"key {home.key}: {reason}" in rejected(command, home.path, "--passphrase-file", file)
        assert home.key.read_bytes() == sealed
    monkeypatch.setenv("P2PNODE_PASSPHRASE", "right")
    assert call("unseal", home.path)[0] == 0
    assert home.key.read_bytes() == clear


def test_keygen_can_encrypt_the_key(call, tmp_path, monkeypatch):
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    monkeypatch.setenv("P2PNODE_PASSPHRASE", "right")
    home = Home(tmp_path / "alice")
    code, out, _ = call("keygen", home.path, "--seal", "--json")
    assert code == 0
    key = NodeKey.load(home.key, lambda: b"right")
    assert key.public_key.hex() == json.loads(out)["public_key"]
    DurableSigner(key, home.journal, b"n" * 32).close()
    monkeypatch.setenv("P2PNODE_PASSPHRASE", "")
    assert call("keygen", tmp_path / "bob", "--seal")[0] == 2
    assert not (tmp_path / "bob").exists()


def test_init_creates_a_genesis_and_homes(call, rejected, tmp_path):
    net = tmp_path / "net"
    code, out, err = call("init", net, *ADDRESSES, "--f", 1, "--steps", 9, "--lr", 0.25, "--seed", 4)
    assert (code, err) == (0, "")
    genesis = Genesis.load(net / "genesis.json")
    assert (genesis.f, genesis.seed, genesis.training.steps, genesis.training.lr) == (1, 4, 9, 0.25)
    assert network_name(genesis.network) in out
    for i in range(5):
        assert str(net / f"n{i}") in out
        assert NodeConfig.load(Home(net / f"n{i}").config).listen == f"127.0.0.1:{7000 + i}"
    code, out, _ = call("init", tmp_path / "other", *ADDRESSES, "--json")
    result = json.loads(out)
    assert (code, result["homes"]) == (0, [str(tmp_path / "other" / f"n{i}") for i in range(5)])
    assert Genesis.load(Path(result["genesis"])).network.hex() == result["network"]
    call("init", tmp_path / "third", *ADDRESSES, "--wire", "bfloat16", "--staleness", 1)
    plan = Genesis.load(tmp_path / "third" / "genesis.json").resolved_recipe
    assert (plan.wire_dtype, plan.staleness) == ("bfloat16", 1)
    before = (net / "genesis.json").read_bytes()
    assert "already has a genesis. Remedy: choose another folder" in rejected("init", net, *ADDRESSES)
    assert (net / "genesis.json").read_bytes() == before


def test_genesis_of_a_user_task_has_initial_weights_beside_it(call, tmp_path):
    code, out = written(tmp_path, "code_of_cards"), tmp_path / "genesis.json"
    assert call("keygen", tmp_path / "a", "--name", "a", "--task", f"{code}:task")[0] == 0
    assert NodeConfig.load(Home(tmp_path / "a").config).task == f"{code}:task"
    card = Home(tmp_path / "a").member_card
    status, result, err = call("genesis", "new", card, "--task", f"{code}:Net", "--out", out, "--json")
    assert status == 0, err
    assert json.loads(result)["model"]["parameters"] == 74
    assert out.with_name("start.safetensors").exists()


def test_options_that_an_own_optimiser_would_ignore_are_refused(rejected, tmp_path):
    code = written(tmp_path, "code_of_optimiser")
    code.write_text(code.read_text() + "own = p2pnode.task(Net, data, nn.CrossEntropyLoss(), optimiser=lambda _: None)")
    init = ("init", tmp_path / "net", *ADDRESSES, "--task", f"{code}:own")
    assert "--lr-decay-every 9: " in (error := rejected(*init, "--lr-decay-every", 9))
    assert "has an optimiser of its own. Remedy: change the function" in error
    assert "choose a recipe that exchanges models (dsgd, trimmed" in rejected(*init, "--recipe", "resam")


def test_recipe_that_exchanges_gradients_refuses_a_personal_part(rejected, tmp_path):
    code = written(tmp_path, "code_of_personal")
    code.write_text(code.read_text() + "own = p2pnode.task(Net, data, nn.CrossEntropyLoss(), personal='layers.3')")
    error = rejected("init", tmp_path / "net", *ADDRESSES, "--task", f"{code}:own", "--recipe", "resam")
    assert "personal: nodes of resam agree on gradients" in error


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["--address", "127.0.0.1:7000"], "no name. Remedy: write NAME=HOST:PORT"),
        (["--address", "a=localhost"], "address = 'localhost'"),
        (["--address", "A=h:1"], "use lower-case letters"),
        (["--address", "a=h:1", "--address", "a=h:2"], "2 members share the name a"),
        (["--address", "a=h:1", "--address", "b=h:1"], "2 members share the address h:1"),
        ([*ADDRESSES, "--f", "2"], "n=5 tolerates f=1; f=2 needs n ≥ 9"),
        ([*ADDRESSES, "--task", "mnist"], "data-dir is missing"),
    ],
)
def test_invalid_network_is_rejected_without_writing(rejected, tmp_path, arguments, wanted):
    err = rejected("init", tmp_path / "net", *arguments)
    assert wanted in err
    assert "emedy" in err
    assert not (tmp_path / "net").exists()
