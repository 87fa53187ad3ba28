"""An exchange leaves no optimizer with a false memory, and changes no memory that is true."""

import copy
import random

import pytest
import torch
from torch import nn, optim

import p2pnode
from benchmarks.quality.optimizers import OPTIMIZERS, Fitted, Script, network, samples
from p2pnode.config.recipe import Recipe
from p2pnode.training.optimizers.memories import MEMORIES, Memories, memory_of, require_no_copies
from p2pnode.training.overlap import Overlap
from tests.loops import EXACT, homes_for, results, started, vector

MENDED = [name for name in OPTIMIZERS if MEMORIES[name.split()[0]].mend]


@pytest.fixture(autouse=True)
def _one_thread():
    torch.set_num_threads(1)


def data(seed=0):
    return samples(torch.Generator().manual_seed(seed))


def state_of(optimizer):
    return copy.deepcopy(optimizer.state_dict()["state"])


def is_same(one, other):
    try:
        torch.testing.assert_close(one, other, rtol=0, atol=0)
    except AssertionError:
        return False
    return True


def test_table_has_every_optimizer_of_torch():
    kinds = {name for name, each in vars(optim).items() if isinstance(each, type) and issubclass(each, optim.Optimizer)}
    assert kinds - {"Optimizer"} == {name.split()[0] for name in OPTIMIZERS} <= set(MEMORIES)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_exchange_changes_only_what_the_table_calls_false_and_only_if_it_moves_the_weights(name):
    site = Script(name, data())
    site.train(2)
    memory, before, own = memory_of(site.optimizer), state_of(site.optimizer), vector(site.module)
    assert {key for state in before.values() for key in state} <= {*memory.true, *memory.false}
    site.adopt(own.nextafter(own + 1))
    assert is_same(state_of(site.optimizer), before)
    site.adopt(own + 0.01)
    after = state_of(site.optimizer)
    changed = {key for at, state in before.items() for key in state if not is_same(state[key], after[at][key])}
    assert changed == set(memory.false[: 2 if name.startswith("Rprop") else 1])


def test_subclass_has_the_row_of_its_base_and_a_namesake_has_none():
    weights = [nn.Parameter(torch.ones(1))]
    assert memory_of(type("Mine", (optim.LBFGS,), {})(weights)) is MEMORIES["LBFGS"]
    assert memory_of(type("LBFGS", (optim.Optimizer,), {})(weights, {})).mend is None


@pytest.mark.parametrize("name", [name for name in MENDED if name.startswith("LBFGS")])
def test_lbfgs_steps_after_an_exchange_as_a_new_one_does(name):
    old, new = Script(name, data()), Script(name, data())
    old.train(2)
    moved = vector(old.module) / 2
    for site in (old, new):
        site.adopt(moved)
        site.train(1)
    assert torch.equal(vector(old.module), vector(new.module))


@pytest.mark.parametrize("replaced", [False, True])
def test_state_from_a_checkpoint_is_mended_if_the_node_has_replaced_the_weights(replaced):
    site, memories = Script("Rprop", data()), Memories(replaced=replaced)
    site.train(1)
    memories.before_step(site.optimizer)
    assert all(state["prev"].any() != replaced for state in site.optimizer.state.values())


def optimizer_of(site):
    return site.optimizer if isinstance(site, Script) else site._own_optimiser._optimiser


@pytest.mark.parametrize("kind", [Script, Fitted])
def test_average_of_asgd_is_that_of_the_exchanged_models(kind):
    site, models = kind("ASGD t0=5", data(), Recipe("", ()), 12), []
    for t in range(12):
        models.append(site.step(t) + 0.1)
        site.adopt(models[-1])
    average = torch.cat([state["ax"].flatten() for state in optimizer_of(site).state.values()])
    torch.testing.assert_close(average, torch.stack(models[6:]).mean(0))
    require_no_copies(optimizer_of(site), optimizer_of(site).state)


@pytest.mark.parametrize("kind", [Script, Fitted])
def test_steps_of_rprop_do_not_grow_while_the_peers_undo_them(kind):
    site, start = kind("Rprop", data(), Recipe("", ()), 10), vector(network())
    for t in range(10):
        assert (site.step(t) - start).abs().max() < 0.011
        site.adopt(start)


@pytest.mark.parametrize("kind", [Script, Fitted])
def test_steps_of_rprop_still_grow_if_the_peers_hardly_oppose_them(kind):
    site, lengths = kind("Rprop", data(), Recipe("", ()), 10), []
    model = vector(network())
    for t in range(6):
        step = site.step(t) - model
        lengths.append(step.abs().max())
        site.adopt(model := model + 0.9 * step)
    assert lengths[-1] > 2 * lengths[0]


@pytest.mark.parametrize("seed", range(4))
def test_undone_step_of_rprop_keeps_its_size_with_the_same_sign_and_shrinks_with_the_other(seed):
    draws, memories = torch.Generator().manual_seed(seed), Memories(replaced=False)
    weights, etas = nn.Parameter(torch.zeros(64)), (0.5, 1.1 + 0.2 * seed)
    optimizer = optim.Rprop([weights], lr=0.01, etas=etas, maximize=seed % 2 == 1)
    first, second = torch.randn(2, 64, generator=draws)
    memories.before_step(optimizer)
    weights.grad = first
    optimizer.step()
    with memories.moving():
        weights.detach().zero_()
    weights.grad = second
    optimizer.step()
    sizes, same = optimizer.state[weights]["step_size"], first * second > 0
    assert sizes[same].numpy() == pytest.approx(0.01)
    assert sizes[~same].max() <= 0.01 * etas[0]


@pytest.mark.parametrize(("least", "size"), [(1e-6, 0.01 / 1.2), (0.009, 0.009)])
def test_rprop_loses_its_growth_once_for_each_step_and_keeps_its_least_size(least, size):
    weights, memories = nn.Parameter(torch.zeros(4)), Memories(replaced=False)
    optimizer = optim.Rprop([weights], lr=0.01, step_sizes=(least, 50))
    memories.before_step(optimizer)
    weights.grad = torch.full((4,), 3.0)
    optimizer.step()
    for _ in range(5):
        with memories.moving():
            weights.detach().add_(0.01)
    assert optimizer.state[weights]["step_size"].numpy() == pytest.approx(size)
    optimizer.step()
    assert optimizer.state[weights]["step_size"].numpy() == pytest.approx(1.2 * size)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_trainer_mends_alike_whether_or_not_it_repeats_steps_and_restarts(seed):
    draw = random.Random(seed)
    name, recipe = draw.choice(["Rprop", "ASGD t0=5"]), Recipe("", (), local_steps=draw.choice([1, 3]))
    calm, shaken = (Fitted(name, data(), recipe, 12) for _ in range(2))
    for t in range(12):
        outcome = calm.step(t) + draw.choice([0, 0.05])
        if draw.random() < 0.4:
            shaken.step(t)
        if draw.random() < 0.4:
            state, shaken = shaken.state(), Fitted(name, data(), recipe, 12)
            shaken.restore(state)
        shaken.step(t)
        for site in (calm, shaken):
            site.adopt(outcome)
    assert is_same(state_of(optimizer_of(calm)), state_of(optimizer_of(shaken)))


def test_trainer_mends_after_it_has_fetched_a_model():
    site = Fitted("Rprop", data(), Recipe("", ()), 10)
    fetched = site.vector
    site.adopt(site.step(0))
    site.restore(site.state() | {"model": fetched})
    assert (site.step(5) - fetched).abs().max() < 0.011


def test_trainer_mends_under_overlap():
    """The step that runs ahead may grow. The step after an outcome that undoes the site's own may not."""
    site, start = Fitted("Rprop", data(), Recipe("", (), local_steps=2), 3), vector(network())
    site.overlap(Overlap(steps=1, rounds=2))
    site.add_update(0, start, torch.zeros_like(start))
    site._ahead._running.result()
    sizes = [state["step_size"].clone() for state in optimizer_of(site).state.values()]
    site.adopt(start)
    site.add_update(1, start, torch.zeros_like(start))
    later = [state["step_size"] for state in optimizer_of(site).state.values()]
    assert torch.cat([(new == old).flatten() for new, old in zip(later, sizes, strict=True)]).float().mean() > 0.7


def attached(site, home, steps):

    with p2pnode.attach(site.module, site.optimizer, home.path):
        for _ in range(steps):
            site.optimizer.step(site._closure)
    return site


@pytest.mark.long
@pytest.mark.parametrize("name", ["Rprop", "ASGD t0=5", "LBFGS"])
def test_lone_site_trains_as_the_plain_script_does(tmp_path, name):
    [home], plain, site = homes_for(network(), tmp_path, **EXACT), Script(name, data()), Script(name, data())
    for each in (plain, site):
        # Longer steps of L-BFGS would amplify the rounding of an exchange.
        each.optimizer.param_groups[0].update({"lr": 0.05, "max_iter": 1} if name == "LBFGS" else {})
    plain.train(12)
    torch.testing.assert_close(vector(attached(site, home, 12).module), vector(plain.module), rtol=0, atol=1e-3)


@pytest.mark.long
@pytest.mark.parametrize(
    "recipe", [{"codec": "float32"}, {"codec": "float32", "overlap": True}, {"name": "trimmed"}], ids=str
)
def test_lbfgs_restarts_at_real_nodes_whenever_they_move_its_weights_and_only_then(tmp_path, recipe):
    def run(seed, home):
        site, own, seen = Script("LBFGS", data(seed)), [], set()
        site.optimizer.param_groups[0].update(lr=0.1, max_iter=1)
        site.optimizer.register_step_post_hook(lambda *_: own.append(vector(site.module)))
        with p2pnode.attach(site.module, site.optimizer, home.path) as joined:
            while not joined.finished:
                site.optimizer.step(site._closure)
                moved = not torch.equal(own[-1], vector(site.module))
                seen.add((moved, state_of(site.optimizer)[0]["n_iter"] == 0))
        return seen

    homes = homes_for(network(), tmp_path, 2, **recipe)
    assert results(started(run, *each) for each in enumerate(homes)) == [{(False, False), (True, True)}] * 2
