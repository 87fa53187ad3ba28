import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.scoring import SETTINGS
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis, genesis_of
from tests.raising import raises


def new(recipe="consensus", privacy=None, **scoring):
    training = {"steps": 95, "local_batch": 8, "momentum": 0.0, "lr": 0.1, "privacy": privacy}
    values = {"f": 0, "recipe": {"name": recipe}, "training": training, **scoring}
    return build_genesis([MemberSpec("a", "127.0.0.1:1", {})], values)[0]


def disclosed(genesis, **settings):
    config = NodeConfig(name="a", listen="127.0.0.1:1", **settings)
    return "".join(one.text for one in disclosures(genesis, config) if one.topic == "scores")


def test_new_network_shares_scores_and_says_so_unless_it_is_private_or_told_not_to():
    assert (new().score_every, new(stop_after=3).score_every, new(stop_after=3).keep_best) == (10, 5, True)
    assert "Every 10 rounds" in disclosed(new())
    assert not disclosed(new(privacy=2.0, score_every=7))
    assert not any([disclosed(new(privacy=2.0)), disclosed(new(score_every=0)), disclosed(new(), share_scores=False)])
    silent = new(score_every=0).model_dump()
    assert genesis_of(silent, silent["members"]).score_every == 0  # as when an invitation's draft gets its members


def test_genesis_without_the_settings_shares_nothing_and_does_not_mention_them():
    values = {key: value for key, value in new().model_dump().items() if key not in SETTINGS}
    old = Genesis.checked(values, "old")
    assert not disclosed(old)
    assert not any(name in old.text for name in SETTINGS)


@pytest.mark.parametrize(
    ("values", "code", "remedy"),
    [
        ({"recipe": "dsgd", "keep_best": True}, "conflict.keep-best.rounds", "--recipe consensus"),
        ({"privacy": 2.0, "keep_best": True}, "conflict.keep-best.privacy", "leave --privacy out"),
        ({"score_every": 0, "stop_after": 2}, "conflict.stop-after.scores", "--score-every 1"),
    ],
)
def test_best_round_without_scores_is_refused(values, code, remedy):
    with raises(code, match=remedy):
        new(**values)
