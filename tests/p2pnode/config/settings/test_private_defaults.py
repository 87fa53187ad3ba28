import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.config.draft import genesis_values
from p2pnode.config.genesis import Training
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import OPTIONS, choose
from p2pnode.findings import Refusal
from p2pnode.sitedata.tables.schedule import TABLE_DEFAULTS
from p2pnode.training.differential_privacy.private_gradients import plan_budget
from p2pnode.training.tasks.registry import TASKS
from tests.raising import raises

SCHEMA = DataSchema(columns=[Column(name=name) for name in "abc"], target=Column(name="y", categories=("no", "yes")))
TABLES = {"source": "table", "schema": SCHEMA, "parameters": 8, "samples": (400,)}
TASK = {"source": "task", "parameters": 4810, "samples": (400,)}


def draft(facts, **options):
    defaults = TABLE_DEFAULTS if facts["source"] == "table" else TASKS["digits"]
    chosen = choose(**{"privacy": 1.0, "recipe": "consensus", **options})
    values, notes = genesis_values(chosen, Facts(**{"new": True, "sites": 4, **facts}), defaults.schedule)
    return values["recipe"] | values["training"], {note.code: note for note in notes}


def path(facts, **options):
    found = draft(facts, **options)[0]
    return found["steps"] * (found["local_steps"] or 1) * found["lr"] / (1 - found["momentum"]) * found["clip_samples"]


@pytest.mark.parametrize("facts", [TABLES, TASK])
def test_path_follows_the_noise_and_not_what_the_user_states(facts):
    for more, options, factor in [
        ({}, {"privacy": 3.0}, 2.68),
        ({}, {"delta": 1e-9}, 0.68),
        ({}, {"site_samples": 800}, 2),
        ({"sites": 16}, {}, 2),
        ({"spent": 0.8}, {}, 0.58),
        ({}, {"steps": 77}, 1),
        ({}, {"local_steps": 3}, 1),
        ({}, {"clip_samples": 7.0}, 1),
        ({}, {"momentum": 0.8}, 1),
        ({}, {"recipe": "trimmed"}, 1),
    ]:
        assert path(facts | more, **options) / path(facts) == pytest.approx(factor, rel=0.1), (more, options)


def test_stated_values_win_and_the_note_has_only_the_others():
    stated = {"steps": 9, "local_batch": 5, "lr": 0.3, "lr_cooldown": 0.0, "outer_momentum": 0.5, "momentum": 0.1}
    found, notes = draft(TASK, **stated)
    assert {name: found[name] for name in stated} == stated
    assert "--local-steps" in (text := notes["default.private"].text)
    assert [name for name in stated if f"{OPTIONS[name].flag} " in text] == []


def test_small_tables_pad_the_batch_of_the_largest_whose_size_is_rounded():
    found, notes = draft(TABLES | {"samples": (95, 154, 220, 233), "rows": (95, 154, 220, 233)})
    assert (found["local_batch"], found["pad_batch"], found["outer_momentum"]) == (230, True, 0)
    assert [(code, note.remedy) for code, note in notes.items()] == [("default.private", "")]
    assert "--site-samples" in draft(TABLES)[1]["default.private"].remedy


def test_own_optimiser_gets_only_a_batch():
    found = draft(TASK | {"own_optimiser": True, "samples": (50_000,)})[0]
    assert (found["steps"], found["lr_cooldown"], found["local_batch"]) == (200, 0, 256)


def test_unknown_sizes_keep_the_schedule_of_the_task_with_a_note():
    found, notes = draft(TASK | {"samples": ()})
    assert found == draft(TASK, privacy=None)[0] | {"privacy": 1.0}
    assert list(notes) == ["default.private-unsized"]


def test_defaults_leave_room_for_options_that_need_steps():
    assert draft(TABLES, overlap=True)[0]["local_steps"] == 2
    assert draft(TASK)[0]["steps"] == 100
    assert draft(TASK, recipe="trimmed", slices=64)[0]["steps"] >= 128


SHARED = {"secure_aggregation": True, "shared_noise": True}


@pytest.mark.long
@pytest.mark.parametrize("facts", [TABLES, TASK])
@pytest.mark.parametrize("options", [{}, {"privacy": 8.0}, {"steps": 300}, {"local_batch": 40}, {"delta": 1e-8}])
def test_shared_noise_lets_a_site_draw_nearly_the_whole_batch_and_no_more(facts, options):
    training = shared(facts, **options)
    budget = plan_budget(training, training.steps, 400)
    assert budget.each.sample_rate * 400 > 0.8 * training.local_batch
    assert 0.85 < budget.spent(training.steps) / training.privacy <= 1
    assert (training.momentum, training.clip < 0.3 * training.clip_samples) == (0, True)


@pytest.mark.parametrize(
    ("facts", "options", "code"),
    [
        ({}, {"secure_aggregation": False}, "masks"),
        ({}, {"privacy": None}, "privacy"),
        ({}, {"local_steps": 2}, "local-steps"),
        ({}, {"momentum": 0.9}, "momentum"),
        ({}, {"outer_momentum": 0.9}, "outer-momentum"),
        ({"own_optimiser": True}, {}, "optimiser"),
        ({"personal": "head"}, {}, "personal"),
        ({"samples": ()}, {}, "samples"),
    ],
)
def test_shared_noise_refuses_what_would_make_it_unsound(facts, options, code):
    with pytest.raises(Refusal) as caught:
        draft(TASK | facts, **SHARED | options)
    assert f"conflict.shared-noise.{code}" in [one.code for one in caught.value.findings]


def shared(facts, **options):
    found = draft(facts | {"sites": 5, "f": 1}, **SHARED, **options)[0]
    return Training(**{name: found[name] for name in Training.model_fields if found.get(name) is not None})


@pytest.mark.parametrize(
    ("facts", "samples", "privacy"), [(TABLES, 10**5, 3.0), (TABLES, 10**6, 1.0), (TASK, 10**7, 3.0)]
)
def test_large_site_can_afford_its_batch_with_shared_noise(facts, samples, privacy):
    training = shared(facts, site_samples=samples, privacy=privacy, delta=0.1 / samples)
    assert training.local_batch <= 4096
    assert plan_budget(training, training.steps, samples).each.sample_rate * samples > 0.8 * training.local_batch


@pytest.mark.long
@pytest.mark.parametrize("facts", [TABLES, TASK])
def test_batch_and_rate_follow_a_stated_noise_multiplier(facts):
    usual = shared(facts, steps=100)
    more, less = (shared(facts, steps=100, noise_multiplier=usual.noise_multiplier * factor) for factor in (10, 0.25))
    assert (more.local_batch, more.lr < usual.lr / 4) == (usual.local_batch, True)
    drawn = plan_budget(less, 100, 400).each.sample_rate * 400
    assert drawn == pytest.approx(less.local_batch, rel=0.1)
    padded = shared(facts, steps=100, noise_multiplier=less.noise_multiplier, local_batch=usual.local_batch)
    assert padded.lr / padded.local_batch == pytest.approx(less.lr / less.local_batch, rel=0.1)


@pytest.mark.parametrize("kind", [{}, SHARED])
@pytest.mark.parametrize(
    ("name", "value"),
    [("local_batch", 0), ("steps", -1), ("local_steps", 0), ("site_samples", -5), ("privacy", 5000.0), ("delta", 2.0)],
)
def test_number_beyond_its_limits_is_refused_before_any_default_follows_it(kind, name, value):
    with raises("settings.invalid", match=f"{name} = '{value}'"):
        draft(TASK, **kind, **{name: value})


@pytest.mark.parametrize(("spent", "told"), [(0.9, False), (1.0, True)])
def test_proposer_is_told_if_earlier_runs_may_have_used_the_whole_budget(spent, told):
    assert ("default.private-spent" in draft(TASK | {"spent": spent})[1]) == told


@pytest.mark.long
@pytest.mark.parametrize("privacy", [1.0, 3.0])
def test_small_site_draws_few_samples_at_any_budget_and_is_told_that_this_needs_no_remedy(privacy):
    training = shared(TASK | {"samples": (2000, 2000, 2000, 2000, 500)}, privacy=privacy)
    [notice] = plan_budget(training, training.steps, 500).shortfall(500)
    assert "Remedy: none if" in notice
