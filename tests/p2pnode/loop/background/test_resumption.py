import itertools
import random
import re
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop.background.pace import steps_before
from p2pnode.loop.background.resumption import RateWatch
from p2pnode.loop.entry_points import ATTACH
from p2pnode.network.codec import RATE_UNIT, Rate
from p2pnode.node.peer_rates import PeerRates
from tests.loops import EXACT, Loop, a_model, codes_of, homes_for, results, started, warnings_of

pytestmark = pytest.mark.long

PAGE = Path(__file__).parents[4] / "docs/train/own-script.md"


def manuals_loop(home, epochs, stop_at=None):
    """Runs the first example of the manual. Returns each step's batch and learning rate."""
    model = a_model()
    optimizer, seen = torch.optim.SGD(model.parameters()), []
    data = [(torch.full([4], i / 14), torch.tensor([i])) for i in range(14)]
    loader = DataLoader(data, 2, shuffle=True, generator=torch.Generator())

    def loss(outputs, labels):
        if len(seen) == stop_at:
            raise KeyboardInterrupt
        seen.append((labels.flatten().tolist(), optimizer.param_groups[0]["lr"]))
        return (outputs - labels / 14).square().mean()

    schedule = OneCycleLR(optimizer, 0.1, epochs * len(loader), cycle_momentum=False)
    names = {"p2pnode": p2pnode, "torch": torch, "itertools": itertools, "EPOCHS": epochs, "evaluate": None}
    names |= {"model": model, "optimizer": optimizer, "loader": loader, "schedule": schedule, "loss": loss}
    code = re.search("```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    with suppress(KeyboardInterrupt):
        exec(code.replace("optimizer, steps", f"optimizer, {str(home.path)!r}, steps"), names)
    return seen


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize(
    ("rounds", "options"),
    [
        (6, EXACT | {"overlap": True}),
        (6, EXACT),
        (6, {"name": "trimmed"}),
        (4, EXACT | {"training": {"loop_rounds": 4}}),
    ],
)
def test_manuals_loop_resumes_its_batches_and_its_schedule(tmp_path, rounds, options):
    [twin], [home] = (homes_for(a_model(), tmp_path / name, rounds=rounds, **options) for name in "ab")
    whole = manuals_loop(twin, 3)
    manuals_loop(home, 3, stop_at=13)
    resumed = manuals_loop(home, 3)
    # Under overlap, the site may have stopped before the third round's outcome.
    assert len(whole) == 21
    assert resumed in [whole[first:] for first in ([11] if rounds == 4 else [8, 12] if "overlap" in options else [12])]
    assert not codes_of(home)


@pytest.mark.parametrize("steps", [240, 1200])
def test_site_keeps_its_place_if_its_plan_grows_with_the_rounds(tmp_path, steps):
    def steps_of_round_30(rounds):
        [home] = homes_for(
            a_model(), tmp_path / str(rounds), rounds=rounds, training={"loop_rounds": 60}, local_steps=10
        )
        return steps_before(Genesis.load(home.genesis), NodeConfig.load(home.config), steps * rounds // 60)(30)

    assert steps_of_round_30(60) == steps_of_round_30(90) == steps // 2


def test_loop_that_is_under_way_never_goes_back_when_the_length_changes(tmp_path):
    [home] = homes_for(a_model(), tmp_path, rounds=40, training={"loop_rounds": 40}, local_steps=4)
    genesis, config = Genesis.load(home.genesis), NodeConfig.load(home.config)
    for draw in map(random.Random, range(200)):
        steps, first = draw.choice([160, draw.randint(1, 500)]), draw.randint(1, 39)
        rounds = draw.randint(first + 1, 120)
        former = steps_before(genesis, config, steps)
        following = SimpleNamespace(
            training=genesis.training.model_copy(update={"steps": rounds}),
            resolved_recipe=genesis.resolved_recipe,
            first_step=first,
        )
        later = [*map(steps_before(following, config, steps, former), range(first, rounds + 1))]
        assert later[0] >= former(first)
        assert later[1] >= former(first + 1)
        assert later[-1] == steps
        following.training = genesis.training.model_copy(update={"steps": first})
        assert steps_before(following, config, steps, former)(first) == former(first), "no round is left to catch up"
        assert max(b - a for a, b in itertools.pairwise(later)) <= steps // min(rounds, 40) + 2
        assert later == sorted(later)


def test_global_step_never_exceeds_the_plan(tmp_path):
    loop = Loop(a_model())
    [home], seen = homes_for(loop.model, tmp_path, rounds=3, **EXACT), []
    with loop.attach(home, steps=6) as network:
        while not network.finished:
            seen.append(network.global_step)
            loop.train()
    assert seen == [*range(6), *[6] * 4]
    assert "plan the 12 steps" in warnings_of(home)[0]


@pytest.mark.parametrize(("restores", "reads"), [*itertools.product([False, True], repeat=2)])
def test_note_names_only_what_was_not_resumed(tmp_path, restores, reads):
    loop, again = Loop(a_model()), Loop(a_model())
    [home] = homes_for(loop.model, tmp_path, **EXACT)
    with suppress(KeyboardInterrupt), loop.attach(home):
        loop.train(4)
        raise KeyboardInterrupt
    if restores:
        again.optimizer.load_state_dict(loop.optimizer.state_dict())
    with again.attach(home, steps=12) as network:
        assert not reads or network.global_step == 4
        again.train(8)
    told = " ".join(warnings_of(home))
    assert ("afresh" in told, "batches" in told) == (not restores, not reads)
    assert len(codes_of(home)) == (not (restores and reads))


@pytest.mark.parametrize("recipe", [EXACT, {"name": "trimmed"}])
def test_restarted_site_is_told_its_peers_rate(tmp_path, recipe):
    def site(home, initial, stop=None):
        loop = Loop(model)
        loop.optimizer = torch.optim.SGD(loop.model.parameters(), initial)
        schedule = torch.optim.lr_scheduler.StepLR(loop.optimizer, 8, 0.1)
        with suppress(KeyboardInterrupt), loop.attach(home) as network:
            while not network.finished:
                if network.round == stop:
                    raise KeyboardInterrupt
                loop.train()
                schedule.step()

    model = a_model()
    steady, restarted = homes_for(model, tmp_path, 2, rounds=7, **recipe)
    peer = started(site, steady, 0.04)
    site(restarted, 0.02, stop=2)
    results([peer, started(site, restarted, 0.02)])
    assert "attach.rate-differs" not in codes_of(steady)
    assert any("of 0.002, and it has 0.02, 10 times as much" in text for text in warnings_of(restarted))


@pytest.mark.parametrize(
    ("rounds", "share", "notes"),
    [([0, 1, 2, 3], 0.1, 0), ([0, 1, 5, 6, 7, 8, 9], 0.1, 1), ([0, 5, 6, 7], 0.9, 0), ([0, 5, 6, 7], 2, 1)],
)
def test_only_a_site_that_has_missed_rounds_hears_of_its_rate(rounds, share, notes):
    found = []
    watch = RateWatch(ATTACH, found.append)
    watch.peers = PeerRates(0)
    watch.peers.hear(1, Rate(0, round(share * RATE_UNIT)))
    for step in rounds:
        watch.begin_round(step)
        watch.end_round(step, [(0.5, 0.5)])
    assert len(found) == notes
