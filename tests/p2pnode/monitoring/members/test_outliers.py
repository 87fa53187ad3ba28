"""A member with a fault stands out in the way of that fault. Sound members do not, however much they all differ."""

import numpy as np
import pytest
from pydantic import TypeAdapter

from p2pnode.monitoring.members.book import MemberBook
from p2pnode.monitoring.members.figures import Figures, Mean, Period
from p2pnode.monitoring.members.outliers import outliers
from tests.member_updates import account, book_of, named, scaled


@pytest.mark.parametrize("n", [3, 4, 7])
@pytest.mark.parametrize(
    ("factor", "traits"),
    [(30, ["long"]), (0.03, ["short"]), (0, ["idle"]), (-1, ["disagrees", "responds differently"])],
)
def test_scaled_update_stands_out_by_its_kind(n, factor, traits):
    assert named(account(book_of(scaled(factor), n))) == {f"node{n - 1}": traits}


def test_sound_sites_do_not_stand_out_at_any_size_or_time():
    for seed in range(40):
        draw = np.random.default_rng(seed)
        n, steps, length, unlike = map(draw.choice, ([3, 4, 7, 12], [1, 9, 30, 150], [1, 5, 70, 600], [0, 0.3, 3]))
        assert not named(account(book_of(n=n, steps=steps, length=length, seed=seed, unlike=unlike))), seed


def test_update_for_other_weights_disagrees():
    def other_order(_, updates):
        updates[0] = np.roll(updates[0], 100)

    assert "disagrees" in named(account(book_of(other_order)))["node0"]


def test_colluders_with_one_vector_do_not_cover_each_other():
    def collude(_, updates):
        updates[5:] = -updates[5]

    assert named(account(book_of(collude, n=7))).keys() == {"node5", "node6"}


@pytest.mark.parametrize("n", [4, 5, 7])
@pytest.mark.parametrize("factor", [0.001, 1, 1000])
def test_one_attacker_that_sides_with_all_but_one_site_does_not_get_it_named(n, factor):
    def frame(_, updates):
        updates[-1] = factor * (2 * updates[1:-1].mean(axis=0) - updates[0])

    assert "node0" not in named(account(book_of(frame, n)))


def test_fault_that_begins_late_is_named_as_recent():
    *_, last = account(book_of(scaled(100, since=32), steps=40))["members"]
    assert last["length"] < 3.5
    assert last["observation"].startswith("lately its updates are")


@pytest.mark.parametrize(("factor", "trait"), [(6, "long"), (0.1, "short"), (0, "idle")])
def test_fault_in_the_last_tenth_has_the_limits_of_one_at_the_start(factor, trait):
    found = [*outliers(book_of(scaled(factor, since=360), steps=400, length=100, unlike=0).state())]
    assert [(one.member, one.trait) for one in found] == [("node4", trait)]
    assert 360 < found[0].since < 390


@pytest.mark.parametrize(("best_step", "is_named"), [(100, True), (700, False)])
def test_fault_that_has_ended_stays_named_only_while_the_model_has_not_recovered_from_it(best_step, is_named):
    book = book_of(scaled(1000, since=100, until=550), steps=800, length=9, unlike=0)
    found = [*outliers(book.state(), best_step, harmed=True)]
    assert not any(outliers(book.state(), best_step))
    assert [(one.member, one.trait) for one in found] == [("node4", "long")] * is_named
    assert all(100 < one.since < 140 and abs(one.until - 550) < 150 for one in found)


def test_wrong_sign_in_a_settled_run_is_named_by_its_trend_until_the_model_improves_also_after_a_restart():
    stored = TypeAdapter(dict[str, Figures])
    figures = stored.validate_json(stored.dump_json(book_of(scaled(-1, since=370), steps=400).state()))
    periods = {name: Figures(periods=one.periods) for name, one in figures.items()}
    assert not any(outliers(periods, best_step=400))
    sudden = [*outliers(periods, best_step=370)]
    assert [(one.member, one.trait, one.is_sudden) for one in sudden] == [("node4", "responds differently", True)]
    assert 370 < sudden[0].since < 390


@pytest.mark.parametrize(
    ("looks", "value", "usual", "is_named"), [(0, -0.7, 0.5, False), (12, -0.48, 0.35, False), (8, -0.74, 0.58, True)]
)
def test_brief_or_weak_sudden_change_counts_only_if_the_model_has_suffered(looks, value, usual, is_named):
    figures = {"a": Figures(periods={"responds differently": {300: Period(350, 90, 90 + looks, value, usual, True)}})}
    assert [any(outliers(figures, 200, harmed=harmed)) for harmed in (False, True)] == [is_named, True]


def test_trends_of_few_independent_weights_name_nobody():
    for seed in range(2):
        random, book = np.random.default_rng(seed), MemberBook("abcd", 100)
        directions = random.normal(size=(4, 100))
        for _ in range(300):
            book.record_updates(range(4), random.normal(size=(4, 4)) @ directions)
        assert not any(one.is_sudden for one in outliers(book.state(), best_step=0))


def test_single_step_suffices_only_for_a_huge_update():
    assert [named(account(book_of(scaled(factor), steps=1))) for factor in (10, 1e30)] == [{}, {"node4": ["long"]}]


def test_without_a_defence_only_a_minority_stands_out_and_long_updates_come_first():
    book = book_of(scaled(np.array([[-1], [100]]), members=[0, 1]), n=4)
    assert named(account(book, is_defended=False)) == {"node1": ["long"]}
    assert named(account(book)).keys() == {"node0", "node1"}


def test_share_of_empty_updates_is_of_all_steps_although_later_ones_are_seldom_examined():
    *_, last = account(book_of(scaled(0, since=60), steps=200))["members"]
    assert (last["stands_out"], last["trained"]) == (["idle"], pytest.approx(0.3, abs=0.06))


def test_updates_of_pure_noise_name_nobody():
    random = np.random.default_rng(0)

    def noise(_, updates):
        updates[:] = random.normal(size=updates.shape)

    assert not any(named(account(book_of(noise, n, steps))) for n in (3, 5, 7) for steps in range(4, 40, 3))


def test_wrong_sign_is_named_although_all_training_ends_after_five_steps():
    assert named(account(book_of(scaled(-1), steps=5))).keys() == {"node4"}


@pytest.mark.parametrize(
    ("measure", "values", "is_named"),
    [
        ("response", [0.06, 0.11, 0.12, 0.13, 0.15], False),  # a sound site with a small batch
        ("response", [-0.01, 0.07, 0.07, 0.09, 0.1], True),  # other units
        ("agreement", [-0.11, -0.025, -0.02, -0.01, 0.01], False),  # a sound site with other shares of the classes
        ("agreement", [0.06, 0.41, 0.43, 0.43, 0.45], False),  # Adam among sites with SGD
        ("agreement", [-0.07, -0.05, 0.07, 0.08, 0.09, 0.09, 0.1], False),  # two sites with classes of their own
        ("agreement", [0.46, 0.66, 0.66, 0.67], False),  # a small batch among alike sites
        ("agreement", [-0.01, 0.10, 0.10, 0.11, 0.11], True),  # another order of the words
        ("agreement", [0.01, 0.15, 0.16, 0.17], False),  # a sound site that hardly agrees with anybody
    ],
)
def test_figures_of_measured_sites_are_told_apart(measure, values, is_named):
    figures = {str(site): Figures(**{measure: Mean(one, one, 40, 40, 4000)}) for site, one in enumerate(values)}
    assert [one.member for one in outliers(figures)] == ["0"] * is_named


@pytest.mark.parametrize(("response", "is_named"), [(-0.01, False), (-0.03, True)])
def test_response_counts_only_if_chance_cannot_explain_its_sign(response, is_named):
    values = [response, 0.06, 0.06, 0.08, 0.09]
    figures = {str(site): Figures(response=Mean(one, one, 60, 60, 4000, 0.003)) for site, one in enumerate(values)}
    assert [one.member for one in outliers(figures)] == ["0"] * is_named


@pytest.mark.parametrize(("agreement", "is_named"), [(0.02, False), (-0.25, True)])
def test_newcomer_is_not_compared_with_steps_that_it_has_missed(agreement, is_named):
    figures = {name: Figures(agreement=Mean(0.4, 0.02, 60, 60, 4000)) for name in "abcd"}
    figures["new"] = Figures(agreement=Mean(agreement, agreement, 40, 40, 4000))
    assert [one.member for one in outliers(figures)] == ["new"] * is_named


def test_member_with_few_steps_hides_no_other():
    weights = {"a": (1, 40), "b": (1, 40), "c": (1, 40), "light": (0.05, 40), "rare": (0.3, 4)}
    figures = {name: Figures(weight=Mean(one, one, steps, steps)) for name, (one, steps) in weights.items()}
    assert [one.member for one in outliers(figures)] == ["light"]
