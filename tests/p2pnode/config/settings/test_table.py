import pytest

from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import OPTIONS, choose, conflicts, inherited, needs_rounds

EXAMPLES = {name: entry.setting.example for name, entry in OPTIONS.items() if entry.setting.example is not None}


def codes(**values):
    return [one.code for one in conflicts(choose(facts=Facts(new=True), **values)) if one.verdict == "bad"]


def test_no_recipe_conflicts_with_the_defaults():
    assert [name for name in RECIPES if codes(recipe=name)] == []


def test_all_conflicts_are_reported_at_once():
    found = codes(recipe="consensus", privacy=3.0, balance=True, keep_best=True)
    assert found == ["conflict.keep-best.privacy", "conflict.balance.privacy"]


@pytest.mark.parametrize("name", EXAMPLES)
def test_setting_selects_consensus_exactly_if_it_needs_rounds(name):
    refused = f"conflict.{OPTIONS[name].flag[2:]}.rounds" in codes(recipe="trimmed", **{name: EXAMPLES[name]})
    assert needs_rounds(choose(**{name: EXAMPLES[name]})) == refused


def test_unknown_setting_is_a_bug():
    with pytest.raises(TypeError, match="overlop"):
        choose(overlop=True)


@pytest.mark.parametrize(("clip", "kept"), [(1.0, None), (0.3, 0.3)])
def test_only_the_default_clipping_goes_with_privacy(clip, kept):
    old = choose(recipe="consensus", steps=10, privacy=3.0, delta=1e-6, clip_samples=clip)
    values = inherited(old, choose(), {"privacy"})
    assert (values.get("privacy"), values.get("delta"), values.get("clip_samples")) == (None, None, kept)


@pytest.mark.parametrize("name", ["codec", "broadcast"])
def test_text_of_a_peer_is_quoted_on_one_line(name):
    recipe = "trimmed" if name == "codec" else "consensus"
    (found,) = conflicts(choose(recipe=recipe, **{name: "x\nnext {c.facts}"}))
    assert found.text.startswith(f"--{name} 'x\\nnext {{c.facts}}': ")
