"""Rules in the user's own files, and how a network agrees on one."""

from hashlib import blake2b

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate, contribution, find, own
from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.settings import check
from p2pnode.config.site.home import load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.extensions.user_code import absolute_reference
from tests.loopback import found_network
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

pytestmark = pytest.mark.usefixtures("modules_as_before")

RULE = "def Second_Least(vectors, f, own, times=1):\n    return vectors.sort(0).values[f] + vectors[own]\n"
ROWS = torch.tensor([[1.0, 5.0], [2.0, 4.0], [3.0, 3.0]])


@pytest.fixture
def rule(tmp_path):
    (tmp_path / "mine.py").write_text(RULE)
    return f"{tmp_path}/mine.py:Second_Least"


@pytest.fixture
def another_process(monkeypatch):
    """Forget the rules that this process has loaded, as a member elsewhere does not have them."""

    def forget():
        monkeypatch.setattr(own, "_loaded", {})
        find.cache_clear()

    yield forget
    find.cache_clear()


def test_rule_of_a_file_gets_the_arguments_that_it_names(rule):
    assert aggregate(rule, ROWS, f=1, own=2).tolist() == [5.0, 7.0]
    assert aggregate(f"clip=1 + {rule}", ROWS, f=1, own=2).norm() < 2
    assert aggregate(find(rule).name, ROWS, f=1, own=2).tolist() == [5.0, 7.0]


def test_it_is_unknown_which_vectors_an_own_rule_left_out(rule):
    assert contribution.left_out(rule) == "unknown"
    assert np.isnan(contribution.excluded_fraction(rule, ROWS.numpy(), 1, kept=(0, 1, 2))).all()


@pytest.mark.parametrize(
    ("source", "code", "named"),
    [
        ("rule = 3", "rule.not-callable", None),
        ("def rule(vectors, strength): ...", "rule.not-callable", "f, own, centre, seed, keep"),
        ("def rule(vectors): return vectors", "rule.wrong-shape", r"torch.Size\(\[3, 2\]\).*\(2,\)"),
        ("raise OSError('no')", "user-code.import-failed", "OSError: no"),
    ],
)
def test_code_that_is_no_rule_is_refused(tmp_path, source, code, named):
    (tmp_path / "wrong.py").write_text(source)
    with raises(code, match=named):
        aggregate(f"{tmp_path}/wrong.py:rule", ROWS, f=1)


def test_genesis_names_the_content_of_the_rule_and_each_home_its_place(tmp_path, rule, another_process):
    another_process()
    genesis, (home,) = found_network(tmp_path / "net", 1, recipe={"rule": f"nnm+{find(rule).name}"})
    assert genesis.recipe.rule.startswith("nnm+second-least@")
    another_process()
    config = NodeConfig.load(home.config)
    assert (config.rule, load_genesis(home, config).network) == (absolute_reference(rule), genesis.network)

    another_process()
    (tmp_path / "other.py").write_text(RULE.replace("+", "-"))
    home.config.write_text(home.config.read_text().replace("mine.py", "other.py"))
    with raises("rule.code-missing", match="other.py:Second_Least is another version"):
        load_genesis(home, NodeConfig.load(home.config))

    another_process()
    home.config.write_text(home.config.read_text().replace("rule =", "task ="))
    with raises("rule.code-missing", match='not know its code.*node.toml.*rule = "FILE.py:NAME"'):
        load_genesis(home, NodeConfig.load(home.config))


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_line_ends_do_not_change_the_name_of_a_rule_and_earlier_names_still_resolve(tmp_path, another_process, end):
    another_process()
    (tmp_path / "copy.py").write_bytes(RULE.replace("\n", end).encode())
    plain, *earlier = (
        f"second-least@{blake2b(RULE.replace(chr(10), one).encode(), digest_size=8).hexdigest()}"
        for one in ("\n", "\r\n", end)
    )
    assert find(f"{tmp_path}/copy.py:Second_Least").name == plain
    assert [find(name).name for name in earlier] == earlier


def test_genesis_cannot_name_code(rule):
    with raises("settings.invalid", match="rule"):
        check(RecipeSettings, {"rule": rule}, "genesis")
