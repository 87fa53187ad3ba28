import pytest

from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.network import TASKS_WITHOUT_FILES
from p2pnode.config.settings.table import OPTIONS, choose, conflicts, inherited, needs_rounds
from p2pnode.config.settings.training import REGRESSION_SAMPLES
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.regression import regression_data

pytestmark = pytest.mark.long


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
    refused = f"conflict.{OPTIONS[name].flag[2:]}.rounds" in codes(recipe="monna", **{name: EXAMPLES[name]})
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


def found(facts, **values):
    return [(one.code, one.verdict) for one in conflicts(choose(facts=Facts(**facts), **values))]


@pytest.mark.parametrize(
    ("code", "values", "cure"),
    [
        ("certify.consensus", {"recipe": "consensus", "certify": True}, {"recipe": "trimmed"}),
        ("patience.quorum", {"recipe": "trimmed", "patience": 3.0}, {"redundancy": 1}),
        ("gather.quorum", {"recipe": "resam", "gather": "all"}, {"sub_rounds": 2}),
        ("expel.proofs", {"recipe": "dsgd", "expel": True}, {"broadcast": "shown"}),
        ("expel.circles", {"recipe": "circles", "expel": True, "circle": 8}, {"circle": None}),
        ("circle.members", {"recipe": "circles", "circle": 10}, {"circle": 8}),
        ("placement.momentum", {"recipe": "multi-krum", "placement": "update"}, {"momentum": 0.9}),
        ("data-dir.files", {"recipe": "trimmed", "data_dir": "data"}, {"task": "mnist"}),
    ],
)
def test_setting_without_an_effect_gets_a_note(code, values, cure):
    facts = {"new": True, "members": 11}
    assert found(facts, **values) == [(f"conflict.{code}", "note")]
    assert found(facts, **values | cure) == []


@pytest.mark.parametrize(
    ("code", "members", "values"),
    [
        ("alpha.labels", 6, {"task": "regression", "alpha": 1.0}),
        ("local-batch.samples", 6, {"task": "regression", "local_batch": 2}),
        ("task.samples", 7, {"task": "regression"}),
        ("circle.broadcast", 10, {"circle": 8, "broadcast": "reliable"}),
        ("circle.sub-rounds", 10, {"circle": 8, "sub_rounds": 2}),
        ("circle.rule", 10, {"circle": 8, "rule": "median"}),
        ("circle.gather", 10, {"circle": 8, "gather": "all"}),
    ],
)
def test_only_a_new_network_is_refused_for(code, members, values):
    facts = {"members": members, "f": 1}
    assert found(facts | {"new": True}, recipe="circles", **values) == [(f"conflict.{code}", "bad")]
    assert found(facts, recipe="circles", **values) == []


def test_needs_know_the_built_in_tasks():
    assert set(TASKS_WITHOUT_FILES) == {name for name, task in TASKS.items() if not task.needs_data_dir}
    assert len(regression_data()[0]) == REGRESSION_SAMPLES


def test_notes_follow_the_needs_that_refuse():
    verdicts = {name: [need.verdict for need in entry.setting.needs] for name, entry in OPTIONS.items()}
    assert verdicts == {name: sorted(own) for name, own in verdicts.items()}
