"""A masked run gets a note if it begins like an earlier one. What the models really are decides, not the seed."""

import random
from dataclasses import asdict
from functools import partial

import pytest
import torch

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.admission import findings
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.node.runtime.build import open_run
from p2pnode.sitedata.tables.task import table_module
from p2pnode.storage.homes.run_changes import delete, replace_genesis
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.task import initial
from tests.loopback import LogBook, found_network
from tests.running_nodes import take_steps

MASKED = {"name": "consensus", "secure_aggregation": True}
TRAINING = {"task": "digits", "steps": 4, "local_batch": 50, "momentum": 0.0, "lr": 0.05}
CODE = "masks.same-start"


def following(first, seed, recipe=MASKED, **training):
    values = {"seed": seed, "f": 0, "recipe": recipe, "training": TRAINING | training}
    return genesis_of(values, [member.model_dump() for member in first.members])


def notes(home, genesis):
    return [one for one in findings(home, NodeConfig.load(home.config), genesis) if one.code == CODE]


def run(home, genesis, steps=1):
    replace_genesis(home, genesis, None)
    take_steps(home, genesis, steps)


def of_tables(first, seed, model="linear", names="xyz", trained=None):
    """A genesis, and what its first model predicts. `trained` is the bias of given weights; 0 is untrained."""
    columns = [{"name": name, "centre": 0.0, "scale": 1.0} for name in names]
    values = {"statistics": "schema", "columns": columns, "target": {"name": "ill", "categories": ["n", "y"]}}
    schema = DataSchema.model_validate(values).with_model(model)
    module, training = initial(partial(table_module, schema), seed), {"task": "table", "data": schema.model_dump()}
    if trained is not None:
        module[-1].bias.data[0] = trained
        scaling = {"centre": [0.0] * len(names), "scale": [1.0] * len(names)}
        training["model"] = asdict(weights.fingerprint(module)) | {"scaling": scaling}
    return following(first, seed, **training), module(torch.ones(len(names))).tolist()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_note_comes_exactly_if_a_run_that_sent_updates_began_with_the_same_predictions(tmp_path, seed):
    draw, (first, (home, *_)), sent = random.Random(seed), found_network(tmp_path, 3, recipe=MASKED), []
    for number in range(1, 9):
        untrained = {"model": draw.choice(["linear", "mlp"]), "names": draw.choice(["xyz", "zx"])}
        genesis, predicts = of_tables(first, number, **draw.choice([untrained, {"trained": draw.randint(1, 3)}]))
        assert bool(notes(home, genesis)) == (predicts in sent)
        run(home, genesis, steps := draw.choice([0, 1, 1]))
        sent += [predicts] * steps


def test_continuing_with_the_untrained_model_is_a_repetition(tmp_path):
    first, (home, *_) = found_network(tmp_path, 3, recipe=MASKED)
    run(home, of_tables(first, 1)[0])
    assert [len(notes(home, of_tables(first, 2, trained=bias)[0])) for bias in (0, 1)] == [1, 0]


@pytest.mark.parametrize(("seed", "start", "noted"), [(2, "a", True), (2, "b", False), (1, "b", True)])
def test_own_code_that_seeds_itself_is_a_repetition(tmp_path, seed, start, noted):
    def own(seed, start):
        return following(first, seed, task="own", model={"parameters": 5, "layout": "0" * 64, "start": start * 64})

    first, (home, *_) = found_network(tmp_path, 3, recipe=MASKED)
    run(home, own(1, "a"))
    assert bool(notes(home, own(seed, start))) == noted


def test_note_outlasts_the_deletion_of_the_run_and_names_no_seed_as_remedy(tmp_path):
    first, (home, *_) = found_network(tmp_path, 3, recipe=MASKED)
    run(home, first)
    delete(home, 1)
    following(first, 1).save(home.genesis)
    (note,) = notes(home, following(first, 1))
    assert ("run 1" in note.text, "Only --privacy" in note.text, "seed" in note.remedy) == (True, True, False)
    assert not notes(home, following(first, 1, {"name": "consensus"}))


@pytest.mark.long
def test_noise_needs_no_note(tmp_path):
    first, (home, *_) = found_network(tmp_path, 3, recipe=MASKED)
    run(home, following(first, 1, privacy=3.0))
    assert not notes(home, following(first, 2, privacy=6.0))


def test_node_warns_of_a_copied_genesis_until_it_has_sent_an_update(tmp_path):
    first, (home, *_) = found_network(tmp_path, 3, recipe=MASKED)
    run(home, first)
    (second := following(first, 1)).save(home.genesis)
    for steps, expected in ((0, [CODE]), (1, [CODE]), (0, [])):
        open_run(home, NodeConfig.load(home.config), log := LogBook())
        assert [one["code"] for one in log.of("other terms")] == expected
        take_steps(home, second, steps)
