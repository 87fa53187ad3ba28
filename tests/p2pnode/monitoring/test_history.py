import json
from itertools import pairwise

import numpy as np
import pytest

from p2pnode.aggregation import RULES, aggregate_with_info, contribution
from p2pnode.aggregation.basis import Basis
from p2pnode.arrays.vectors import to_wire
from p2pnode.config.recipe import build_recipe
from p2pnode.monitoring import history as history_module
from p2pnode.monitoring.earlier_history import read_history
from p2pnode.monitoring.history import (
    CELLS_MAX,
    RECENT_MAX,
    RECENT_MIN,
    REVISED,
    SAMPLED_MAX,
    History,
)
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Gathered
from p2pnode.protocols.header import BFLOAT16, FLOAT32, INT8, Slot
from tests.randomness import seed_global_randomness

pytestmark = pytest.mark.long


NAMES = [f"node{i}" for i in range(7)]


def a_history(recipe="trimmed", names=NAMES, length=300, **more):
    return History(
        names, 0, build_recipe(recipe, Committee(len(names), 1)), 1, length, clock=lambda: 1e9, seed=1, **more
    )


def gathered(peers, step=0, exchange=0, sub_round=0):
    return Gathered(Slot(step, exchange, sub_round), tuple((peer, bytes([peer]) * 32) for peer in peers))


def take(history, step, rows, peers=None, *, received=(), included=None, exchange=0, loss=0.5, dtype=FLOAT32):
    """Record a step that aggregates these vectors by the trimmed mean, and return the aggregate."""
    peers = list(range(len(rows))) if peers is None else peers
    aggregate = aggregate_with_info("trimmed-mean", rows, f=1).vector.numpy()
    announced = [to_wire(row.numpy(), dtype, Slot(0)) for row in rows]
    history.record_aggregate(
        gathered(peers, step, exchange),
        announced,
        aggregate,
        included if included is not None else range(len(rows)),
        loss,
    )
    history.record_step(step, {"aggregation": float(step + 1)}, lambda slot: received)
    return aggregate


def vectors(count, length=300, seed=0):
    import torch

    return torch.randn(count, length, generator=torch.Generator().manual_seed(seed))


def view(history, step=-1, exchange=0):
    return history.snapshot()["steps"][step]["exchanges"][exchange]


def test_distances_are_measured_from_the_aggregate():
    history, rows = a_history(), vectors(6)
    aggregate = take(history, 0, rows, [0, 1, 2, 4, 5, 6])
    found = view(history)
    true = np.linalg.norm(rows.numpy() - aggregate, axis=1)
    assert found["distance"][3] is None
    assert found["distance"][:3] + found["distance"][4:] == pytest.approx(true, rel=1e-3)
    assert found["scale"] == pytest.approx(np.median(true), rel=1e-3)


@pytest.mark.parametrize("dtype", [FLOAT32, BFLOAT16, INT8])
def test_distance_of_long_vectors_is_estimated_from_a_sample(dtype):
    length = 20 * SAMPLED_MAX
    history, rows = a_history(length=length), vectors(5, length)
    rows[4] *= 10
    aggregate = take(history, 0, rows, dtype=dtype)
    assert history.snapshot()["sampled"] == SAMPLED_MAX
    assert view(history)["distance"][:5] == pytest.approx(np.linalg.norm(rows.numpy() - aggregate, axis=1), rel=0.05)


def test_sampled_coordinates_are_unpredictable():
    def drawn():
        seed_global_randomness()
        return History(NAMES, 0, build_recipe("trimmed", Committee(7, 1)), 1, 10**6)._sampled.tobytes()

    assert drawn() != drawn()


def test_more_is_excluded_of_an_outlier():
    history, rows = a_history(), vectors(7)
    rows[6] = rows[:6].mean(dim=0) - 1.5 * rows[:6].std(dim=0)
    take(history, 0, rows)
    found = view(history)
    assert found["excluded"][6] > 1.5 * max(found["excluded"][:6])
    assert found["usual"] == pytest.approx(2 / 7, rel=1e-3)


def test_vector_rules_include_or_exclude_whole_vectors():
    history = a_history("monna", length=30)
    assert history.snapshot()["exchanges"][0]["excluded"] == "vectors"
    take(history, 0, vectors(6, 30), included=(0, 1, 2, 4, 5))
    assert view(history)["excluded"] == [0, 0, 0, 1, 0, 0, None]


def test_late_and_absent_members_are_updated_for_recent_steps():
    history, rows = a_history(), vectors(5)
    take(history, 0, rows, [0, 1, 2, 3, 4], received=(0, 1, 2, 3, 4, 5))
    assert (view(history)["late"], view(history)["absent"]) == ([5], [6])
    for step in range(1, REVISED):
        take(history, step, rows, received=(0, 5, 6) if step == REVISED - 1 else ())
    assert (view(history, 0)["late"], view(history, 0)["absent"]) == ([5, 6], [])
    take(history, REVISED, rows, received=())
    take(history, REVISED + 1, rows, received=(0, 1, 2, 3, 4, 5, 6))
    assert view(history, 0)["late"] == [5, 6]
    assert view(history, 1)["absent"] == []


def test_only_the_first_sub_round_of_each_exchange_is_recorded():
    history, rows = a_history("jungle-rb"), vectors(7)
    history.record_aggregate(gathered(range(7), exchange=0), rows.numpy(), rows.mean(dim=0).numpy(), range(7), 1.0)
    first = history.snapshot()
    history.record_aggregate(gathered(range(3), sub_round=1), rows[:3].numpy(), rows[0].numpy(), range(3), 1.0)
    history.record_aggregate(gathered(range(6), exchange=1), rows[:6].numpy(), rows.mean(dim=0).numpy(), range(6), 1.0)
    history.record_step(0, {}, lambda slot: ())
    assert first["steps"] == []  # the step is not complete
    gradient, model = history.snapshot()["steps"][0]["exchanges"]
    assert None not in gradient["distance"]
    assert model["distance"].index(None) == 6


def test_without_the_own_vector_exclusion_follows_the_median():
    history, rows = a_history("monna"), vectors(6)
    history.record_aggregate(gathered(range(1, 7)), rows.numpy(), rows.median(dim=0).values.numpy(), range(6), None)
    history.record_step(0, {}, lambda slot: ())
    assert 0 < view(history)["excluded"][1] < 1


def test_seconds_are_per_step_and_non_finite_numbers_become_null():
    history = a_history()
    take(history, 0, vectors(5), loss=float("nan"))
    take(history, 1, vectors(5), loss=None)
    history.record_evaluation(2, float("inf"), 0.25)
    found = history.snapshot()
    assert [step["seconds"]["aggregation"] for step in found["steps"]] == [1, 1]
    assert [step["loss"] for step in found["steps"]] == [None, None]
    assert found["measured"] == [{"step": 2, "time": 1e9, "loss": None, "accuracy": 0.25, "training_loss": None}]
    json.dumps(found, allow_nan=False)


def test_huge_distances_do_not_overflow():
    history, rows = a_history(), vectors(6)
    rows[5] = 1e38
    take(history, 0, rows)
    assert view(history)["distance"][5] == pytest.approx(1e38 * 300**0.5, rel=1e-2)


def test_snapshot_starts_at_the_requested_step():
    history = a_history()
    for step in range(6):
        take(history, step, vectors(5))
        history.record_evaluation(step, 0.1, 0.9)
    assert [step["step"] for step in history.snapshot(4)["steps"]] == [4, 5]
    assert [one["step"] for one in history.snapshot(4)["measured"]] == [4, 5]


def test_history_is_even_has_its_extremes_and_is_the_same_after_restarts(tmp_path):
    def history_after(*stops):
        history, file = a_history(), tmp_path / "history.json"
        for step in range(3000):
            history.record_round(step, {0: (1.0, 1.0)}, {333: 0.1, 555: 9.0}.get(step, 1.0))
            history.record_step(step, {}, lambda slot: ())
            history.record_evaluation(3 * step, {777: 0.1}.get(step, 1.0), 0.5)
            if step in stops:
                file.write_text(json.dumps(history.snapshot()))
                (history := a_history()).resume(*read_history(file, NAMES))
        return history.snapshot()

    whole = history_after()
    steps = [one["step"] for one in whole["steps"]]
    assert history_after(1200, 1501, 2200, 2990) == whole
    assert {0, 333, 555, *range(3000 - RECENT_MAX, 3000)} <= set(steps)
    assert max(later - step for step, later in pairwise(steps)) == 8
    assert min(whole["measured"], key=lambda one: one["loss"])["step"] == 3 * 777


@pytest.mark.parametrize(("members", "recipe"), [(5, "trimmed"), (128, "trimmed"), (1024, "jungle-rb")])
def test_memory_is_bounded(members, recipe):
    names = [f"node{i}" for i in range(members)]
    history = a_history(recipe, names, length=4)
    exchanges = len(history.snapshot()["exchanges"])
    for step in range(3 * RECENT_MAX):
        history.record_step(step, {}, lambda slot: ())
    stored = len(list(history._steps))
    assert stored <= 2 * RECENT_MAX
    assert stored * exchanges * members <= max(CELLS_MAX, 2 * RECENT_MIN * exchanges * members)


def test_only_sampled_coordinates_are_read(monkeypatch):
    monkeypatch.setattr(history_module, "SAMPLED_MAX", 10)
    history = a_history(length=1000)
    read = []

    class Watched(np.ndarray):
        def __getitem__(self, index):
            read.append(len(index))
            return np.asarray(super().__getitem__(index))

    rows = [row.view(Watched) for row in vectors(5, 1000).numpy()]
    history.record_aggregate(gathered(range(5)), rows, rows[0], range(5), None)
    assert read == [10] * 6


class Time:
    """A clock, and looks that take `look_s` seconds."""

    def __init__(self, look_s):
        self.now, self.looks = 1000.0, []
        self._look_s = look_s

    def watch(self, history):
        look = history._look

        def looking(*given):
            self.looks.append(self.now)
            self.now += self._look_s
            return look(*given)

        history._look = looking


@pytest.mark.parametrize(("step_s", "every"), [(1.0, 1), (0.11, 1), (0.06, 2), (0.0105, 10)])
@pytest.mark.parametrize("recipe", ["trimmed", "jungle-rb"])
def test_looks_keep_to_their_share_of_the_time(recipe, step_s, every):
    """A look covers all exchanges of a step."""
    took = Time(0.0005 if recipe == "jungle-rb" else 0.001)
    limits = {"time_share": 0.01, "lap": lambda: took.now}
    history, rows = a_history(recipe, length=20, **limits), vectors(7, 20)
    took.watch(history)
    exchanges = len(history.snapshot()["exchanges"])
    for step in range(100):
        for exchange in range(exchanges):
            history.record_aggregate(gathered(range(7), step, exchange), rows.numpy(), rows[0].numpy(), range(7), 0.5)
        history.record_step(step, {}, lambda slot: ())
        took.now += step_s
    looked = [[view["looked"] for view in step["exchanges"]] for step in history.snapshot()["steps"]]
    assert looked == [[step % every == 0] * exchanges for step in range(100)]
    assert len(took.looks) == exchanges * len(range(0, 100, every))
    took.now += 1e6  # idle time is not saved up
    for step in range(100, 103):
        history.record_aggregate(gathered(range(7), step), rows.numpy(), rows[0].numpy(), range(7), 0.5)
        history.record_step(step, {}, lambda slot: ())
        took.now += 0.01
    assert [step["exchanges"][0]["looked"] for step in history.snapshot(100)["steps"]] == [True, False, False]


def test_process_suspended_during_a_look_soon_looks_again():
    took = Time(3600.0)
    history, rows = a_history(length=20, time_share=0.01, lap=lambda: took.now), vectors(7, 20)
    took.watch(history)
    for step in range(3):
        history.record_aggregate(gathered(range(7), step), rows.numpy(), rows[0].numpy(), range(7), 0.5)
        history.record_step(step, {}, lambda slot: ())
        took.now += 100 * history_module.LOOK_MAX_S
    assert len(took.looks) == 3


def test_unexamined_step_still_has_late_and_absent_members():
    history, rows = a_history(time_share=0.0), vectors(5)
    take(history, 0, rows, [0, 1, 2, 3, 4], received=(0, 1, 2, 3, 4, 5))
    assert history.snapshot()["time_share"] == 0
    assert view(history) == {
        "looked": False,
        "distance": [None] * 7,
        "scale": None,
        "excluded": [None] * 7,
        "usual": None,
        "late": [5],
        "absent": [6],
    }


def averaged(rule, sample, f):
    """Where a number affects the aggregate, found by changing it."""
    import torch

    q, k = sample.shape
    before = aggregate_with_info(rule, torch.from_numpy(sample), f=f).vector.numpy()
    has = np.zeros((q, k), bool)
    for row in range(q):
        moved = sample.copy()
        moved[row] += 1e-9
        has[row] = aggregate_with_info(rule, torch.from_numpy(moved), f=f).vector.numpy() != before
    return has


@pytest.mark.parametrize("rule", ["mean", "median", "trimmed-mean", "mean-around-median", "phocas"])
@pytest.mark.parametrize("q", [5, 8])
def test_coordinates_without_effect_count_as_excluded(rule, q):
    """Except the centre of MeaMed and Phocas, whose small changes have no effect."""
    sample = np.random.default_rng(3).standard_normal((q, 200))
    assert contribution.left_out(rule) == "coordinates"
    shares = contribution.excluded_fraction(rule, sample, 1, range(q))
    assert shares == pytest.approx(1 - averaged(rule, sample, 1).mean(axis=1))


@pytest.mark.parametrize("rule", [*RULES, "nnm+trimmed-mean", "bucketing+median"])
def test_every_rule_reports_excluded_shares(rule):
    """Equal numbers are treated equally."""
    shares = contribution.excluded_fraction(rule, np.random.default_rng(0).standard_normal((11, 5)), 1, [0, 3])
    assert shares.shape == (11,)
    assert len(set(contribution.excluded_fraction(rule, np.ones((11, 5)), 1, range(11)).tolist())) == 1
    assert ((shares >= 0) & (shares <= 1)).all()
    if contribution.left_out(rule) != "coordinates":
        assert shares.tolist() == [float(row not in (0, 3)) for row in range(11)]


def evaluated(history, count, accuracy):
    """Training loss falls with each evaluation."""
    for step in range(count):
        take(history, step, vectors(7, seed=step), loss=1 - step / count)
        history.record_evaluation(step + 1, 0.5 + step, accuracy(step / count))


def test_training_loss_is_compared_with_accuracy_or_else_with_test_loss():
    overfitted, unrated = a_history(), a_history()
    evaluated(overfitted, 60, lambda time: min(time, 1 - time))
    assert overfitted.insight()["goodhart"]["verdict"] == "strong"
    evaluated(unrated, 60, lambda time: float("nan"))  # the test loss rises
    assert unrated.insight()["goodhart"]["verdict"] == "strong"
    assert a_history().insight()["goodhart"]["verdict"] == "insufficient"


def test_training_loss_is_the_mean_since_the_last_evaluation():
    history = a_history()
    for step, loss in enumerate((1.0, 2.0, None, 5.0)):
        take(history, step, vectors(7), loss=loss)
        if step in (1, 2, 3):
            history.record_evaluation(step + 1, 0.5, 0.5)
    assert [one["training_loss"] for one in history.snapshot()["measured"]] == [1.5, None, 5.0]


def test_least_error_is_estimated_from_honest_distances():
    history, rows = a_history(), vectors(7, seed=3)
    spread = float((rows[:6] - rows[:6].mean(0)).norm(dim=1).square().mean().sqrt())
    rows[6] = 1e6
    take(history, 0, rows)
    (limit,) = history.insight()["limits"]
    assert limit["name"] == "error of the aggregated model"
    assert limit["value"] == pytest.approx(spread * (1 / 5) ** 0.5, rel=0.15)
    assert a_history(time_share=0).insight()["limits"] == []


def test_least_error_says_what_a_vector_holds():
    history = a_history("ipg")
    take(history, 0, vectors(7))
    assert history.insight()["limits"][0]["name"] == "error of the aggregated model and pre-conditioner"


@pytest.mark.parametrize("recipe", ["dsgd", "trimmed"])
def test_plain_mean_trims_nobody_away_although_one_vector_lies_far_off(recipe):
    history = History(NAMES[:5], 0, build_recipe(recipe, Committee(5, 0)), 0, 300, time_share=1e9, seed=1)
    rows = vectors(5)
    rows[4] = -30 * rows[1]
    announced = [to_wire(row.numpy(), FLOAT32, Slot(0)) for row in rows]
    history.record_aggregate(gathered(range(5)), announced, rows.mean(0).numpy(), range(5), 0.5)
    history.record_step(0, {}, lambda slot: ())
    assert [history.usage.report_for(peer).weight for peer in range(1, 5)] == [1000] * 4


def test_excluded_share_is_counted_in_the_basis_of_the_rule():
    basis, coordinates = Basis((3000,)), vectors(7, 3000).numpy()
    coordinates[5], coordinates[6] = np.median(coordinates[:5], axis=0), coordinates.max(axis=0) + 0.01
    history = History(NAMES, 0, build_recipe("trimmed", Committee(7, 1), rule="rotated-trimmed-mean"), 1, 3000, seed=1)
    rows = basis.restore(coordinates)
    history.record_aggregate(gathered(range(7)), rows, rows[5], range(7), 0.5, basis=basis)
    history.record_step(0, {}, lambda _: ())
    assert view(history)["excluded"][5:] == [0, 1]
