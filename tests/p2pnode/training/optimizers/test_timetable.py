import pytest
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    ExponentialLR,
    LambdaLR,
    LinearLR,
    MultiplicativeLR,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
)

from p2pnode.training.optimizers import timetable
from p2pnode.training.optimizers.rollback import pack, unpack
from tests.raising import raises
from tests.small_trainer import a_trainer, advance, net

pytestmark = pytest.mark.long

SCHEDULES = {
    "cosine": CosineAnnealingLR,
    "one cycle": lambda adam, length: OneCycleLR(adam, 0.1, length),
    "warm-up": lambda adam, length: LambdaLR(adam, lambda step: min(10 * (step + 1) / length, 1 - step / length)),
    "factors": lambda adam, length: MultiplicativeLR(adam, lambda _: 1 - 1 / length),
    "sequence": lambda adam, length: SequentialLR(
        adam, [LinearLR(adam, total_iters=5), CosineAnnealingLR(adam, length - 5)], [5]
    ),
    "epochs": lambda adam, length: {"scheduler": LambdaLR(adam, lambda one: 1 - 4 * one / length), "interval": "epoch"},
    "two": lambda adam, length: [ExponentialLR(adam, 0.99), CosineAnnealingLR(adam, length, eta_min=0.01)],
}


class Site:
    """A trainer with Adam and a schedule, whose run has 60 steps. `rates` has the lr of each step that it takes."""

    def __init__(self, schedule, *arguments, **options):
        def make(module):
            self.adam = Adam(module.parameters(), 0.1)
            self.adam.register_step_pre_hook(lambda *_: self.rates.append(self.adam.param_groups[0]["lr"]))
            self.schedule = schedule(self.adam, *arguments)
            return self.adam, self.schedule

        self.rates = []
        self.trainer = a_trainer(optimiser=make, **options)

    def take(self, steps):
        advance(self.trainer, steps)
        return self

    def resume(self, earlier, *, with_plan=True):
        state = earlier.trainer.state()
        if not with_plan:
            settings, saved = unpack(state)
            state |= pack(settings, {key: value for key, value in saved.items() if key != "plan"})
        self.trainer.restore(state)
        return self

    @property
    def steps_of_adam(self):
        return int(next(iter(self.adam.state.values()))["step"])

    def notes(self, word="checkpoint"):
        return [text for text in self.trainer.notices.texts if word in text]


@pytest.mark.parametrize("name", SCHEDULES)
def test_corrected_schedule_replaces_the_checkpoints_and_the_moments_stay(name):
    schedule = SCHEDULES[name]
    resumed = Site(schedule, 120).resume(Site(schedule, 60).take(range(22))).take(range(22, 30))
    assert resumed.rates == pytest.approx(Site(schedule, 120).take(range(30)).rates[22:])
    assert resumed.steps_of_adam == 30
    assert len(resumed.notes()) == 1


@pytest.mark.parametrize("name", ["cosine", "one cycle", "sequence"])
def test_corrected_schedule_also_replaces_that_of_an_earlier_release(name):
    schedule = SCHEDULES[name]
    resumed = Site(schedule, 120).resume(Site(schedule, 60).take(range(22)), with_plan=False).take([22])
    assert resumed.rates == pytest.approx(Site(schedule, 120).take(range(23)).rates[22:])


@pytest.mark.parametrize("with_plan", [True, False])
def test_unchanged_schedule_keeps_a_rate_that_the_user_has_set(with_plan):
    earlier = Site(ExponentialLR, 0.9).take(range(5))
    earlier.adam.param_groups[0]["lr"] = 0.5
    resumed = Site(ExponentialLR, 0.9).resume(earlier.take([5]), with_plan=with_plan).take([6])
    assert (resumed.rates, resumed.notes()) == (pytest.approx([0.5 * 0.9**2]), [])


@pytest.mark.parametrize("name", SCHEDULES)
def test_site_that_misses_steps_has_its_peers_rate(name):
    steps = [0, 1, 2, 17, 18, 41]
    whole = Site(SCHEDULES[name], 60).take(range(42)).rates
    assert Site(SCHEDULES[name], 60).take(steps).rates == [whole[step] for step in steps]


def test_site_that_restarts_with_fewer_local_steps_moves_back_in_its_schedule():
    resumed = Site(ExponentialLR, 0.9).resume(Site(ExponentialLR, 0.9, local_steps=3).take(range(4))).take([4])
    assert resumed.rates == pytest.approx([0.1 * 0.9**4])


@pytest.mark.parametrize("with_plan", [True, False])
def test_plateau_takes_corrected_settings_and_keeps_its_progress(with_plan):
    def plateau(adam, patience):
        return ReduceLROnPlateau(adam, "max", 0.5, patience)

    earlier = Site(plateau, 0, metric=lambda *_: 1.0).take(range(10))
    resumed = Site(plateau, 5, metric=lambda *_: 1.0).resume(earlier, with_plan=with_plan).take(range(10, 20))
    assert (resumed.schedule.patience, resumed.schedule.best, set(resumed.rates)) == (5, 1.0, {0.05})
    assert "goes on from the lr of 0.05" in resumed.notes()[0]


class Counted(CosineAnnealingLR):
    advances = 0

    def step(self):
        Counted.advances += 1
        super().step()


@pytest.fixture
def short_survey(monkeypatch):
    monkeypatch.setattr(timetable, "SURVEYED_AT_START", 10)
    monkeypatch.setattr(timetable, "SURVEYED_IN_A_STEP", 20)


def test_start_and_restart_cost_the_same_at_any_length(short_survey):
    costs = []
    for local_steps in (1, 20):
        earlier = Site(Counted, 60 * local_steps, local_steps=local_steps).take(range(2))
        Counted.advances = 0
        Site(Counted, 60 * local_steps, local_steps=local_steps).resume(earlier)
        costs.append(Counted.advances)
    assert costs[0] == costs[1] < 20


def test_survey_of_a_long_run_warns_early_and_changes_no_rate(short_survey):
    site = Site(ExponentialLR, 0.5)
    assert not site.notes("vanishes")
    assert site.take(range(5)).rates == [0.1 * 0.5**step for step in range(5)]
    assert "vanishes for 50 of them" in site.notes("vanishes")[0]


def test_schedule_that_would_turn_the_rate_negative_is_refused():
    def cycle(epochs):
        return lambda adam: {
            "scheduler": OneCycleLR(adam, 0.1, epochs, anneal_strategy="linear"),
            "interval": "step",
            "frequency": 6,
        }

    Site(cycle(10))
    with raises("optimizer.trial-failed", match="its lr is -0.0.* fit it to 10 advances"):
        Site(cycle(9))


def test_other_schedule_that_needs_a_metric_is_refused_for_that():
    class Greedy(ExponentialLR):
        def _initial_step(self): ...
        def step(self, metrics): ...

    with raises("optimizer.schedule-needs-argument", match="Greedy needs the argument 'metrics'"):
        Site(Greedy, 0.5)


def test_schedule_that_ends_too_soon_is_refused_long_before_its_end(short_survey):
    with raises("optimizer.trial-failed", match="OneCycleLR .* 60 .* 40"):
        Site(SCHEDULES["one cycle"], 40)
    site = Site(lambda adam: LambdaLR(adam, lambda step: ([1.0] * 40)[step]))
    with raises("optimizer.trial-failed", match="LambdaLR .* 60"):
        site.take(range(3))


@pytest.mark.parametrize(("name", "length"), [("cosine", 45), ("sequence", 45), ("cosine", 30)])
def test_schedule_that_rises_again_in_added_steps_is_reported(name, length):
    assert Site(SCHEDULES[name], length).notes("rises again")
    assert not Site(SCHEDULES[name], 60).notes("rises again")


def test_optimizer_without_a_schedule_needs_no_survey():
    assert not a_trainer(net, optimiser=lambda module: SGD(module.parameters(), 0.1)).notices.texts
