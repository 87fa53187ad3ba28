"""Experiment files: their cells and trials, and error messages."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode.errors import ConfigError
from p2pnode.testbed.experiments.grid import TRIALS_MAX, TrialSettings, canonical, key_of, read
from p2pnode.testbed.experiments.provenance import provenance
from tests.raising import raises
from tests.trials import RULES, experiment

pytestmark = pytest.mark.long


EXAMPLES = Path(__file__).parents[4] / "examples" / "experiments"


def refusal(tmp_path, text):
    with pytest.raises(ConfigError) as caught:
        experiment(tmp_path, text)
    assert str(caught.value).startswith(f"{tmp_path / 'x.toml'}: ")
    return str(caught.value)


def of_kind(found, kind):
    return [cell for cell in found.cells if cell.kind == kind]


@pytest.mark.parametrize("setting", ["lr = 0.1", "momentum = 0.5", "lr_decay_every = 5", "lr_cooldown = 0.3"])
def test_setting_of_sgd_is_refused_for_a_task_with_its_own_optimizer(tmp_path, setting):
    (file := tmp_path / "with_adam.py").write_text(
        "import torch, p2pnode\n"
        "adam = lambda model: torch.optim.Adam(model.parameters())\n"
        "def net(): return torch.nn.Linear(2, 2)\n"
        "task = p2pnode.task(net, list, torch.nn.MSELoss(), optimizer=adam)\n"
    )
    text = f'name = "adam"\n[base]\ntask = "{file}:task"\nnodes = 5\n'
    assert len(experiment(tmp_path, f"{text}lr_cooldown = 0\n").trials) == 1
    assert "an optimiser of its own" in refusal(tmp_path, text + setting)


def test_a_grid_contains_all_combinations_in_the_order_of_the_file(tmp_path):
    found = experiment(tmp_path)
    assert [tuple(cell.choices.items()) for cell in of_kind(found, "grid")] == [
        (("rule", rule), ("attack", attack))
        for rule in ("median", "trimmed-mean")
        for attack in ("none", "alie", "sign-flip")
    ]
    assert [(trial.rule, trial.attack, trial.seed) for trial in found.trials][:4] == [
        ("median", (), 1),
        ("median", (), 2),
        ("median", ("alie",), 1),
        ("median", ("alie",), 2),
    ]
    assert (found.rows, found.columns) == ("rule", "attack")
    assert found.setting == "digits, trimmed, n = 13, 2 Byzantine, f = 2, 20 steps, 2 seeds"


@pytest.mark.parametrize(
    ("settings", "f", "is_beyond"),
    [
        ({"recipe": "dsgd"}, 0, True),
        ({"rule": "average"}, 0, True),
        ({"rule": "mean", "recipe": "monna", "f": 1}, 1, True),
        ({"rule": "mean", "attack": "none"}, 0, False),
        ({"rule": "mean", "beyond_the_bound": True}, 1, True),
        ({"rule": "mean", "recipe": "consensus"}, 1, False),
        ({"rule": "mean", "recipe": "consensus", "f": 0}, 0, True),
    ],
)
def test_plain_mean_is_a_baseline_without_a_further_setting(settings, f, is_beyond):
    trial = TrialSettings(**{"nodes": 7, "byzantine": 1, "attack": "alie"} | settings).trial()
    assert (trial.f, trial.beyond_the_bound) == (f, is_beyond)
    trial.sweep()


def test_title_has_no_f_if_the_plain_mean_has_another_one(tmp_path):
    text = 'name = "x"\n[base]\nbyzantine = 1\nattack = "alie"\n[grid]\nrule = ["mean", "median"]'
    assert "f =" not in experiment(tmp_path, text).setting
    assert "f = 1" in experiment(tmp_path, text.replace("mean", "trimmed-mean")).setting


def test_no_attack_means_no_byzantine_nodes_and_vice_versa(tmp_path):
    for text in ('byzantine = 2\nattack = "none"', 'f = 2\nattack = "alie"'):
        (trial,) = experiment(tmp_path, f'name = "x"\n[base]\nnodes = 9\n{text}').trials
        assert (trial.byzantine, trial.attack, trial.f) == (0, (), 2)


def test_the_reference_follows_the_seeds_and_shared_keys_of_a_cell(tmp_path):
    text = RULES.replace("[reference]", '[reference]\nsame = ["alpha"]').replace("[grid]", "[grid]\nalpha = [1, 5]")
    found = experiment(tmp_path, text)
    for cell in found.cells:
        assert set(cell.baselines) == set(cell.trials) == {1, 2}
        for seed, baseline in cell.baselines.items():
            trial = cell.trials[seed]
            assert (baseline.seed, baseline.alpha) == (seed, trial.alpha)
            assert (baseline.recipe, baseline.byzantine, baseline.f, baseline.rule) == ("dsgd", 0, 0, None)
    assert [cell.trials[1].alpha for cell in of_kind(found, "reference")] == [1, 5]
    run = {key_of(trial) for trial in found.trials}
    assert all(key_of(baseline) in run for cell in found.cells for baseline in cell.baselines.values())


def test_also_tables_add_cells_to_the_base(tmp_path):
    found = experiment(
        tmp_path, RULES + '[[also]]\nrecipe = "monna"\nattack = "alie"\n[[also]]\nseed = 7\nnodes = 5\nf=1'
    )
    monna, small = of_kind(found, "also")
    assert [(trial.recipe, trial.attack, trial.rule, trial.nodes) for trial in monna.trials.values()] == [
        ("monna", ("alie",), None, 13)
    ] * 2
    assert monna.label == "recipe monna, attack alie"
    assert list(small.trials) == [7]
    assert (monna.choices["rule"], monna.choices["attack"], small.choices["attack"]) == ("default", "alie", "none")


def test_options_vary_like_other_keys_and_default_omits_a_key(tmp_path):
    lists = 'options.local_steps = [2, "default"]\nlr = ["default", 0.5]'
    text = f'name = "x"\n[base]\nrecipe = "ce"\noptions.gather = "all"\n[grid]\n{lists}'
    found = experiment(tmp_path, text)
    assert [(trial.options, trial.lr) for trial in found.trials] == [
        ({"gather": "all", "local_steps": 2}, None),
        ({"gather": "all", "local_steps": 2}, 0.5),
        ({"gather": "all"}, None),
        ({"gather": "all"}, 0.5),
    ]
    assert (found.rows, found.columns) == ("options.local_steps", "lr")
    assert found.cells[0].label == "local_steps 2, lr default"


def test_defaults_come_from_the_task_and_other_settings(tmp_path):
    (trial,) = experiment(
        tmp_path, 'name = "x"\n[base]\nbyzantine = 1\nattack = "alie, equivocate"\nrule = "NNA"'
    ).trials
    assert (trial.steps, trial.evaluate_every, trial.f, trial.lr) == (200, 10, 1, None)
    assert (trial.attack, trial.rule) == (("alie", "equivocate"), "nearest-neighbour")
    (baseline,) = experiment(
        tmp_path, 'name = "x"\n[base]\nbyzantine = 1\nattack = "alie"\nrecipe = "dsgd"\nbeyond_the_bound = true'
    ).trials
    assert baseline.f == 0


def test_keys_identify_trials_but_not_the_folder_of_their_data(tmp_path):
    repeated = experiment(tmp_path, RULES + '[[also]]\nrule = "median"\nattack = "alie"\n')
    assert len({key_of(trial) for trial in repeated.trials}) == len(repeated.trials) == 2 * 3 * 2 + 2
    first, other = (experiment(tmp_path, data_dir=folder).trials[0] for folder in ("a", "b"))
    assert first.data_dir != other.data_dir
    assert key_of(first) == key_of(other)
    assert "data_dir" not in canonical(first)
    for change in ({"seed": 9}, {"options": {"gather": "all"}}, {"attack": ("alie",)}, {"lr": 0.1}, {"device": "cuda"}):
        assert key_of(replace(first, **change)) != key_of(first)


@pytest.mark.parametrize(
    ("plot", "axes"),
    [
        ("", ("rule", "attack")),
        ('rows = "attack"', ("attack", "rule")),
        ('columns = "rule"', ("attack", "rule")),
        ('rows = "lr"\ncolumns = "rule"', ("lr", "rule")),
    ],
)
def test_axes_are_those_of_the_file_or_the_first_varying_keys(tmp_path, plot, axes):
    text = RULES.replace("[grid]", f"[plot]\n{plot}\n[grid]\nlr = [0.5]")
    found = experiment(tmp_path, text)
    assert (found.rows, found.columns) == axes


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("", ["name", "is missing", "lower-case"]),
        ("name = x", ["not TOML", "line 1"]),
        ('name = "x"\ngird = {}', ["gird: ", "write grid"]),
        ('name = "x"\n[base]\nnoodles = 7', ["noodles: ", "write nodes"]),
        ('name = "x"\n[grid]\nnoodles = [7]', ["noodles: ", "write nodes"]),
        ('name = "x"\n[base]\nnodes = "7"', ["nodes = '7'", "whole number"]),
        ('name = "x"\n[grid]\nnodes = [7, 0]', ["nodes = '0'", "at least 1", "from 1 to 1024"]),
        ('name = "x"\n[grid]\nnodes = 7', ["grid.nodes = 7", "no list of values", "write a list"]),
        ('name = "x"\n[grid]\nnodes = []', ["grid.nodes = []", "no list of values", "move it to [base]"]),
        ('name = "x"\n[grid]\nnodes = [7, 8, 7]', ["grid.nodes", "repeats a value", "remove one"]),
        ('name = "x"\n[base]\nlr = 1\n[grid]\nlr = [1]', ["grid.lr", "in [base] as well", "one of the two"]),
        ('name = "x"\n[grid]\nseed = [-1]', ["seed = '-1'", "an integer from 0"]),
        ('name = "x"\n[grid]\nseed = [[1]]', ["seed = '[1]'", "whole number"]),
        ('name = "x"\n[base]\nattack = "sing-flip"\nbyzantine = 1', ["did you mean 'sign-flip'?"]),
        ('name = "x"\n[base]\nattack = "alie=much"\nbyzantine = 1', ["'much' is no parameter of alie"]),
        ('name = "x"\n[grid]\nrule = ["mean", "medain"]', ["'medain' (did you mean 'median'?)"]),
        ('name = "x"\n[base]\ntask = "digist"', ["task = 'digist'", "did you mean 'digits'?"]),
        ('name = "x"\n[base]\ntask = "mnist"', ["data_dir is missing", "--data-dir"]),
        ('name = "x"\n[base]\nrecipe = "trimed"', ["recipe = 'trimed'", "trimmed"]),
        ('name = "x"\n[base]\nbroadcast = "tv"', ["broadcast = 'tv'", "signed-echo"]),
        ('name = "x"\n[base]\nschedule = "never"', ["schedule = 'never'", "random"]),
        ('name = "x"\n[base]\nbyzantine = 7\nattack = "alie"', ["byzantine = 7", "choose fewer"]),
        ('name = "x"\n[base]\nf = 7', ["f = 7", "choose fewer"]),
        ('name = "x"\n[base]\noptions.gather = "some"', ["options.gather = 'some'", "quorum or all"]),
        ('name = "x"\n[base]\noptions.gathr = "all"', ["options.gathr: ", "write gather"]),
        ('name = "x"\n[base]\noptions.wire = "float8"', ["options.wire = 'float8'", "'float32', 'bfloat16'"]),
        (
            'name = "x"\n[base]\noptions.staleness = 1\nrecipe = "ce"',
            ["staleness 1: ce takes 3 gradients", "choose local_steps 1"],
        ),
        ('name = "x"\n[base]\noptions.placement = "update"', ["placement update", "distributed-momentum"]),
        ('name = "x"\n[base]\nf = 2', ["n ≥ 4f+1", "n ≥ 9", "beyond_the_bound = true"]),
        ('name = "x"\n[base]\nf = 0\nbyzantine = 1\nattack = "alie"', ["byzantine = 1", "beyond_the_bound = true"]),
        ('name = "x"\n[base]\noptions = 1', ["options = '1'", "a table of recipe options"]),
        ('name = "x"\n[reference]\nsame = ["lr"]\n[grid]\nseed = [1]', ["reference.same", "lr is no key of [grid]"]),
        ('name = "x"\n[reference]\nsame = "lr"', ["same = 'lr'", "no list of keys"]),
        ('name = "x"\n[reference]\nseed = 1', ["reference.seed", "remove it"]),
        ('name = "x"\n[plot]\nrows = "lr"\n[grid]\nf = [1]', ["rows = 'lr'", "choose from f"]),
        ('name = "x"\n[plot]\nrows = "lr"', ["rows = 'lr'", "leave it out, because [grid] is empty"]),
        ('name = "x"\n[reference]\nsame = ["lr"]', ["reference.same", "leave it out, because [grid] is empty"]),
        ('name = "x"\n[plot]\nrows = "f"\ncolumns = "f"\n[grid]\nf = [1]', ["columns = 'f'", "another key"]),
    ],
)
def test_errors_name_file_key_value_and_remedy(tmp_path, text, parts):
    message = refusal(tmp_path, text)
    for part in [*parts, "Remedy: "]:
        assert part in message


def test_a_huge_grid_is_refused_before_it_is_built(tmp_path):
    lists = "\n".join(f"{key} = {list(range(1, 1000))}" for key in ("nodes", "steps", "seed"))
    assert f"997,002,999 trials, more than the limit of {TRIALS_MAX:,}" in refusal(
        tmp_path, f'name = "x"\n[grid]\n{lists}'
    )

    with raises("file.unreadable", match="gone.toml: No such file"):
        read(tmp_path / "gone.toml")


@pytest.mark.parametrize("file", sorted(EXAMPLES.glob("*.toml")), ids=lambda file: file.stem)
def test_every_example_is_valid_and_named_like_its_file(file, tmp_path):
    found = read(file, {"data_dir": str(tmp_path)})
    assert found.name == file.stem
    assert found.trials


@pytest.mark.parametrize(("chosen", "balances"), [({}, True), ({"balance": False}, False)])
def test_trial_balances_by_default_unless_it_refuses(chosen, balances):
    settings = {"task": "digits", "recipe": "consensus", "nodes": 5, "f": 1, "alpha": 0.5, **chosen}
    assert TrialSettings.model_validate(settings).trial().training().balance == balances


SWEEP = 'name = "rates"\n[base]\nscript = "python train.py --data a"\nnodes = 2\nsetting.epochs = 2\n'


def test_grid_varies_the_settings_of_a_script(tmp_path):
    found = experiment(tmp_path, SWEEP + '[grid]\nsetting.lr = [0.1, "default"]\n[reference]\nsetting.epochs = 1\n')
    assert [trial.setting for trial in found.trials] == [{"epochs": 2, "lr": 0.1}, {"epochs": 2}, {"epochs": 1}]
    assert [cell.label for cell in found.cells] == ["setting.lr 0.1", "setting.lr default", "setting.epochs 1"]
    assert {trial.script for trial in found.trials} == {("python", "train.py", "--data", "a")}
    assert found.setting.startswith("train.py, consensus, ")
    assert "steps" not in found.setting


def test_trial_of_a_changed_script_has_another_key(tmp_path):
    keys = set()
    for text in ("a = 1", "a = 2"):
        (file := tmp_path / f"{text[-1]}/train.py").parent.mkdir()
        file.write_text(text)
        keys.add(provenance(TrialSettings(script=f"python {file}").trial())["script"])
    assert len(keys) == 2


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SWEEP + "lr = 0.1", "a script has its own"),
        (SWEEP + 'task = "mnist"\ndata_dir = "."', "a script has its own"),
        (SWEEP + "server = true", "real nodes run it"),
        (SWEEP + 'setting.data = "a/b"', "Paths and secrets"),
        (SWEEP.replace("train.py", "'"), "no command with a Python file"),
        ('name = "x"\n[base]\nsetting.lr = 0.1', "only a script reads it"),
    ],
)
def test_experiment_refuses_what_would_not_reach_the_script(tmp_path, text, cause):
    assert cause in refusal(tmp_path, text)
