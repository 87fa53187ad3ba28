import re

import pytest

from p2pnode.config.genesis import Genesis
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


def named_values(entry):
    """Returns the field's own default, and the values that its help calls a default or explains, as in "0: never"."""
    _, _, defaults = entry.setting.help.lower().partition("default")
    value = r"\d[\d.]*(?:e-\d+)?(?<!\.)|float\d+|int\d|trimmed|consensus"
    named = re.findall(rf"(?:[:;] |else |mostly |it is )({value})\b", defaults)
    named += re.findall(r"(?:^|[;.] )(\d+)(?::| counts)", entry.setting.help)
    return {*named, *([str(entry.open)] if type(entry.open) in (int, float, str) else [])}


SITES = [f"--address=site{at}=10.0.0.1:{7000 + at}" for at in range(5)]

COMPANIONS = [(), ("--recipe=consensus",), ("--privacy=8",), ("--secure-aggregation",)]
"""A setting may need one of these."""


def test_each_option_accepts_the_values_that_its_help_names(call, tmp_path):
    named = [(entry.flag, value) for entry in OPTIONS.values() for value in sorted(named_values(entry))]
    assert {("--proximal", "0"), ("--delta", "1e-5"), ("--score-every", "0"), ("--codec", "int4")} < set(named)
    folders = (tmp_path / str(at) for at in range(1000))
    refused = [
        (flag, value)
        for flag, value in named
        if all(call("init", next(folders), *SITES, *others, flag, value)[0] for others in COMPANIONS)
    ]
    assert refused == []


@pytest.mark.parametrize("others", [(), ("--recipe=consensus",), ("--table=rows.csv", "--target=y")])
def test_proximal_zero_makes_the_same_genesis_as_none(call, tmp_path, monkeypatch, others):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{at % 17 / 3},{at % 2}\n" for at in range(200)))
    stated = []
    for folder, option in (("without", ()), ("zero", ("--proximal=0",))):
        assert call("init", folder, *SITES, *others, *option)[0] == 0
        stated.append(Genesis.load(tmp_path / folder / "genesis.json").model_dump(exclude={"members"}))
    assert stated[0] == stated[1]
