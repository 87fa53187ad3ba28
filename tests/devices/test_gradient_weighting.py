"""Gradient weighting gives the same weights on a GPU as on the CPU, and no local step waits for it."""

import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pnode
from tests.devices.test_limits import ROUND_WAITS_MAX
from tests.devices.twins import EVERY_KIND, assert_same, on_each, state_of, twin_homes
from tests.loopback import PATIENCE_S
from tests.loops import EXACT
from tests.word_sites import ADAM, WordLoop, samples, word_model

WEIGHTED = {**EXACT, "gradient_weighting": True, "patience": PATIENCE_S}


def prune(loop, step):
    if step == 4:
        loop.model[2].weight.data[:, ::2].zero_()


@pytest.mark.kinds(*EVERY_KIND)
@pytest.mark.parametrize("recipe", [{}, {"overlap": True, "local_steps": 2}], ids=["plain", "overlap"])
def test_loop_is_weighed_as_on_the_cpu(tmp_path, gpu, recipe):
    homes = twin_homes(tmp_path, word_model(), gpu, 2, rounds=4, recipe=WEIGHTED | recipe)
    on_cpu, on_gpu = (
        on_each(each, lambda home, site, device=device: WordLoop(site, between=prune, device=device).run(home))[0]
        for each, device in zip(homes, ("cpu", gpu), strict=True)
    )
    assert_same(on_gpu, on_cpu)


def fit(home, site, **options):
    model = word_model()
    options["optimizer"] = lambda module: ADAM(module.parameters())
    p2pnode.fit(model, samples(site, 64), cross_entropy, home.path, console="none", **options)
    return state_of(model)


def test_fit_is_weighed_as_on_the_cpu(tmp_path, gpu):
    on_cpu, on_gpu = (on_each(each, fit)[0] for each in twin_homes(tmp_path, word_model(), gpu, 2, recipe=WEIGHTED))
    assert_same(on_gpu, on_cpu)


def test_local_step_of_a_weighed_loop_waits_for_nothing_and_its_round_rarely(tmp_path, gpu, counters):
    _, homes = twin_homes(tmp_path, word_model(), gpu, 2, rounds=4, recipe=WEIGHTED | {"local_steps": 5})

    def train(home, site):
        """The peer trains on the CPU, so all waits are this site's."""
        device, marks = "cpu" if site else gpu, []
        model, batch = word_model().to(device), [each.to(device) for each in samples(site, 8)]
        optimizer = ADAM(model.parameters())
        with p2pnode.attach(model, optimizer, home.path, console="none"):
            for _ in range(20):
                marks.append(counters.syncs)
                cross_entropy(model(batch[0]), batch[1]).backward()
                optimizer.step()
        return torch.tensor(marks).diff().tolist()

    waits = on_each(homes, train)[0]
    assert waits[5:9] == waits[10:14] == [0] * 4
    assert 0 < waits[9] <= ROUND_WAITS_MAX


def test_local_step_of_a_weighed_fit_waits_for_nothing(tmp_path, gpu, counters):
    def second_round(local_steps):
        recipe, marks = WEIGHTED | {"local_steps": local_steps}, []
        on_cpu, on_gpu = twin_homes(tmp_path / str(local_steps), word_model(), gpu, 2, recipe=recipe)
        steps = [{"on_step": lambda _: marks.append(counters.syncs)}, {}]
        on_each([on_gpu[0], on_cpu[1]], lambda home, site: fit(home, site, **steps[site]))
        return marks[1] - marks[0]

    assert 0 < second_round(2) == second_round(6) <= ROUND_WAITS_MAX
