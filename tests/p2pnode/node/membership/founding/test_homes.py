"""From which genesis a home follows a running network, and how its settings are edited."""

import itertools
from functools import partial

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.node.membership.founding.homes import Applicant, configure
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


def test_edit_replaces_whole_values_and_keeps_all_other_text(tmp_path):
    _, (home,) = found_network(tmp_path, 1)
    head = '# mine\n\nname = "node0"\nlisten = "127.0.0.1:7000"\n'
    entries = {
        "script": '"script" = [\n  "python", # ]\n\n  "train.py",\n]\n',
        "script_dir": "script_dir = '''\n/a\n\ndata_dir = 1\n'''\n",
        "data_dir": 'data_dir = """/b\\\n  /c"""\n',
    }
    for order in itertools.permutations(entries):
        home.config.write_text(head + "".join(map(entries.get, order)))
        configure(home, {order[1]: None, "threads": 2})
        assert home.config.read_text() == f"{head}{entries[order[0]]}{entries[order[2]]}threads = 2\n"
    home.config.write_text(broken := head + "script = [\n")
    with pytest.raises(ConfigError, match=r"node\.toml"):
        configure(home, {"script": None})
    assert home.config.read_bytes() == broken.encode()


@pytest.mark.parametrize("line", ["threads = -1", "script = [", 'relay = true\nrelay_certificate = "a.pem"'])
@pytest.mark.parametrize("way", ["install", "follow"])
def test_home_stays_in_its_network_if_its_settings_have_become_invalid(tmp_path, way, line):
    """The owner edits the file while the command waits. The last edit is invalid only without `relay`."""
    genesis, (home,) = found_network(tmp_path, 1)
    applicant, other = Applicant(home, "node0", pytest.fail), genesis.model_copy(update={"seed": 5})
    home.config.write_text(f"{home.config.read_text()}{line}\n")
    before = {file: file.read_bytes() for file in home.path.rglob("*") if file.is_file()}
    enter = applicant.install if way == "install" else partial(applicant.follow, decisions=[])
    with pytest.raises(ConfigError, match=r"node\.toml"):
        enter(other, settings={"relay": None})
    assert {file: file.read_bytes() for file in home.path.rglob("*") if file.is_file()} == before


def enrolled(home, name):
    applicant = Applicant(home, name, pytest.fail)
    with applicant.held():
        applicant.enrol(card := applicant.card("127.0.0.1:1", ()), {"listen": "127.0.0.1:1"}, None)
    return card


@pytest.mark.parametrize("name", ["c", "d"])
def test_home_takes_another_name_until_it_enters_a_network_also_after_a_crash(tmp_path, name):
    first = enrolled(home := Home(tmp_path / "home"), "d")
    settings = home.config.read_bytes()
    enrolled(home, "c")
    home.config.write_bytes(settings)  # The settings are written last.
    card = enrolled(home, name)
    assert (card.public_key, card.certificate) == (first.public_key, home.certificate.read_text())
    assert enrolled(home, name) == card
    home.genesis.touch()
    with raises("home.other-site"):
        enrolled(home, "e")
