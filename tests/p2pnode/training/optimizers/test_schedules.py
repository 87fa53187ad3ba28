import pytest
from torch.optim import SGD
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, OneCycleLR, ReduceLROnPlateau, StepLR

from tests.raising import raises
from tests.small_trainer import a_trainer, advance, net

pytestmark = pytest.mark.long


def watched(form, **options):
    """A trainer, the lr of each of its gradient steps, and its group of parameters."""
    rates, groups = [], []

    def make(module):
        sgd = SGD(module.parameters(), 1.0)
        sgd.register_step_pre_hook(lambda *_: rates.append(sgd.param_groups[0]["lr"]))
        groups.extend(sgd.param_groups)
        return form(sgd)

    return a_trainer(optimiser=make, **options), rates, groups[0]


def halving(sgd):
    return StepLR(sgd, 1, 0.5)


@pytest.mark.parametrize(
    ("form", "every"),
    [
        (lambda sgd: (sgd, halving(sgd)), 1),
        (lambda sgd: (sgd, [StepLR(sgd, 1, 0.25), StepLR(sgd, 1, 2.0)]), 1),
        (lambda sgd: (sgd, {"scheduler": halving(sgd), "interval": "epoch"}), 4),
        (lambda sgd: ([sgd], [halving(sgd)]), 4),
        (lambda sgd: {"optimizer": sgd, "lr_scheduler": halving(sgd)}, 4),
        (lambda sgd: ([sgd], [{"scheduler": halving(sgd), "interval": "step", "frequency": 3}]), 3),
    ],
)
def test_schedule_counts_steps_or_epochs_and_hooks_see_real_steps_only(form, every):
    trainer, rates, _ = watched(form, local_steps=3)
    advance(trainer, range(3))
    assert rates == [0.5 ** (number // every) for number in range(9)]


@pytest.mark.parametrize(("results", "last"), [((1, 2, 3), 1.0), ((1, 1, 1), 0.25)])
def test_plateau_follows_the_test_results_across_a_restart(results, last):
    def form(sgd):
        return sgd, ReduceLROnPlateau(sgd, "max", 0.5, patience=0)

    left = list(results)
    (before, _, _), (after, rates, _) = (watched(form, metric=lambda *_: left.pop(0)) for _ in range(2))
    after.restore(advance(before, range(6)).state())
    advance(after, range(6, 13))
    assert (rates[-1], left) == (last, [])


def test_lr_that_is_changed_between_steps_takes_effect_and_outlasts_a_repeated_step():
    trainer, rates, group = watched(lambda sgd: sgd)
    advance(trainer, [0])
    group["lr"] = 0.125
    trainer.step(1)
    advance(trainer, [1])
    assert rates == [1.0, 0.125, 0.125]


@pytest.mark.parametrize(
    ("schedule", "texts"),
    [
        (halving, ["the lr vanishes for 50 of them"]),
        (lambda sgd: CosineAnnealingLR(sgd, 15), ["rises again"]),
        (lambda sgd: ReduceLROnPlateau(sgd, patience=20), ["too seldom"]),
        (lambda sgd: CosineAnnealingLR(sgd, 60), []),
        (lambda sgd: CosineAnnealingLR(sgd, 600), ["made for 600"]),
        (lambda sgd: OneCycleLR(sgd, 1.0, 10_000), ["made for 10000"]),
        (lambda sgd: OneCycleLR(sgd, 1.0, 60), []),
        (lambda sgd: LambdaLR(sgd, lambda step: min(1, step / 500)), ["still rises"]),
        (lambda sgd: LambdaLR(sgd, lambda step: min(1, step / 10)), []),
    ],
)
def test_schedule_for_another_clock_is_reported(schedule, texts):
    found = watched(lambda sgd: (sgd, schedule(sgd)))[0].notices.texts
    assert all(text in notice for text, notice in zip(texts, found, strict=True))


@pytest.mark.parametrize(
    ("form", "code", "named"),
    [
        (lambda sgd: (sgd, halving(SGD(net().parameters()))), "optimizer.foreign-schedule", None),
        (lambda sgd: {"optimizer": sgd, "scheduler": halving(sgd)}, "optimizer.unknown-key", "'scheduler'"),
        (
            lambda sgd: (sgd, {"scheduler": halving(sgd), "interval": "day"}),
            "optimizer.invalid-interval",
            "interval = 'day'",
        ),
    ],
)
def test_schedule_without_effect_is_refused(form, code, named):
    with raises(code, match=named):
        watched(form)
