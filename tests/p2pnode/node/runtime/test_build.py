"""A home that is incomplete or wrong, and the threads that a node takes."""

import pytest

from p2pnode.aggregation.kernels.threads import granted
from p2pnode.config.identity.keys import NodeKey
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for, warnings_of
from tests.raising import raises
from tests.running_nodes import make

pytestmark = pytest.mark.long


def set_name(home, genesis):
    home.config.write_text(home.config.read_text().replace('"node0"', '"nobody"'))


def other_key(home, genesis):
    home.key.unlink()
    NodeKey.generate().save(home.key)


def no_key(home, genesis):
    home.key.unlink()


def other_certificate(home, genesis):
    home.certificate.write_text(genesis.members[1].certificate)


def no_certificate(home, genesis):
    home.certificate.unlink()


def no_genesis(home, genesis):
    home.genesis.unlink()


def large_batch(home, genesis):
    home.genesis.write_text(home.genesis.read_text().replace('"local_batch": 16', '"local_batch": 10000'))


def uncovered(home, genesis):
    home.genesis.write_text(home.genesis.read_text().replace('"f": 0', '"f": 1'))


@pytest.mark.parametrize(
    ("spoil", "code", "named"),
    [
        (set_name, "home.not-a-member", r"node\.toml: name = 'nobody'.* Remedy: "),
        (other_key, "key.not-in-genesis", r"key\.pem: .*node0.* copy"),
        (no_key, "key.unreadable", r"key\.pem: No such file or directory.*`p2pnode keygen`"),
        (other_certificate, "home.wrong-certificate", r"cert\.pem: .*node0.* copy"),
        (no_certificate, "home.wrong-certificate", r"cert\.pem: .*node0.* copy"),
        (no_genesis, "file.unreadable", r"genesis\.json: No such file or directory.*`p2pnode init`"),
        (large_batch, "data.fewer-samples-than-batch", r"local_batch: 10000 .*Remedy: .*718"),
        (uncovered, "recipe.f-too-large", r"f = 1: .*n ≥ 4f\+1.*Remedy: .*n ≥ 5"),
    ],
)
def test_wrong_home_is_rejected_with_a_remedy(tmp_path, spoil, code, named):
    genesis, (home, _) = found_network(tmp_path, 2)
    spoil(home, genesis)
    before = home.journal.read_bytes()
    with raises(code, match=named):
        make(home)
    assert home.journal.read_bytes() == before, "nothing is signed for a home that is wrong"


@pytest.mark.parametrize(("setting", "chosen", "expected"), [(0, 2, 2), (0, 9, 4), (3, 2, 3)])
def test_setting_wins_and_else_torch_gets_no_more_threads_than_it_had(tmp_path, monkeypatch, setting, chosen, expected):
    _, (home,) = found_network(tmp_path, 1)
    home.config.write_text(home.config.read_text().replace("threads = 1", f"threads = {setting}"))
    threads = [4]
    monkeypatch.setattr("p2pnode.node.runtime.startup.preparation.threads_for", lambda _: chosen)
    monkeypatch.setattr("torch.get_num_threads", lambda: threads[-1])
    monkeypatch.setattr("torch.set_num_threads", threads.append)
    make(home)
    assert threads[-1] == expected


@pytest.mark.parametrize(("setting", "expected"), [("threads = 3", 3), ("", 1)])
def test_setting_gives_threads_to_the_passes_in_a_scripts_loop(tmp_path, monkeypatch, grant, setting, expected):
    (home,) = homes_for(model := a_model(), tmp_path, rounds=1)
    home.config.write_text(home.config.read_text().replace("threads = 1", setting))
    monkeypatch.setattr("torch.get_num_threads", lambda: 1)  # as in the loop's thread under torchrun
    monkeypatch.setattr("torch.set_num_threads", lambda _: None)
    grant(7)  # of an earlier node
    Loop(model).run(home)
    assert granted() == expected


def test_script_keeps_its_threads_and_learns_of_a_smaller_quota(tmp_path, monkeypatch):
    (home,) = homes_for(model := a_model(), tmp_path, rounds=1)
    home.config.write_text(home.config.read_text().replace("threads = 1", ""))
    monkeypatch.setattr("p2pnode.node.runtime.startup.preparation.usable_cores", lambda: 1)
    monkeypatch.setattr("torch.get_num_threads", lambda: 4)
    monkeypatch.setattr("torch.set_num_threads", pytest.fail)
    Loop(model).run(home)
    assert sum(one.endswith("Remedy: set OMP_NUM_THREADS=1") for one in warnings_of(home)) == 1
