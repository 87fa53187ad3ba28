"""A home keeps its best, its latest and a few earlier models, however long the run is."""

import random

import pytest

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import NewerFormat
from p2pnode.storage.homes.model_record import KEPT_MAX, KeptScore, Model, ModelRecord


def with_model(index, step, loss, samples=None, networks_best=None):
    return index.with_model(step, Model(digest="0", score=KeptScore(loss=loss, samples=samples))).thinned(networks_best)


def index_of(losses, samples=None):
    index = ModelRecord()
    for step, loss in losses.items():
        index = with_model(index, step, loss, (samples or {}).get(step, 10))
    return index


@pytest.mark.parametrize("seed", range(20))
def test_best_latest_and_spread_models_stay_within_the_bound(seed):
    draw = random.Random(seed)
    every, index, losses, networks_best = draw.choice([1, 7, 100]), ModelRecord(), {}, None
    for step in range(every, every * draw.randint(10, 400), every):
        losses[step] = draw.random()
        index = with_model(index, step, losses[step], networks_best=networks_best)
        assert (index.latest, index.best) == (step, min(losses, key=losses.get))
        assert len(index.scores) <= KEPT_MAX
        assert networks_best is None or networks_best in index.scores
        networks_best = step if draw.random() < 0.05 else networks_best
    steps = sorted(index.scores)
    assert max(later - earlier for earlier, later in zip([0, *steps], steps, strict=False)) <= 0.6 * step


def test_loss_on_other_data_or_without_a_finite_value_is_not_the_best():
    assert index_of({1: 0.6, 2: 0.5, 3: 0.4, 4: None}, {1: 99}).best == 3


def test_lowest_loss_on_other_samples_stays_and_no_worse_model_is_called_the_best():
    index = index_of({step: abs(step - 7) for step in range(1, 200)}, dict.fromkeys(range(10), 99))
    assert (7 in index.kept, index.best) == (True, None)


def test_record_that_lacks_the_latest_file_offers_it_and_names_no_best(tmp_path):
    (home := Home(tmp_path)).kept.mkdir()
    index_of({3: 0.5}).save(home)
    for step, best in (2, 3), (4, None):
        (home.kept / f"{step}.safetensors").touch()
        record = ModelRecord.load(home)
        assert (record.chosen(str(step)), record.best) == (step, best)


@pytest.mark.parametrize(
    ("losses", "choice", "words"),
    [
        ({}, "best", "has kept no model"),
        ({5: None}, "best", "lacks comparable scores"),
        ({5: 0.25}, "6", r"5 \(loss 0.25, the best"),
    ],
)
def test_wrong_choice_names_the_models_that_there_are(losses, choice, words):
    with pytest.raises(ConfigError, match=words):
        index_of(losses).chosen(choice)


@pytest.mark.parametrize("seed", range(30))
def test_record_is_read_whole_or_refused_with_a_cause(tmp_path, seed):
    (home := Home(tmp_path)).kept.mkdir()
    (index := index_of({3: 0.5, 6: None})).save(home)
    assert ModelRecord.load(home) == index
    draw, data = random.Random(seed), bytearray(home.model_record.read_bytes())
    data[draw.randrange(len(data))] = draw.choice(b'-09"{[nx\xff')
    home.model_record.write_bytes(data)
    try:
        found = ModelRecord.load(home)
    except ConfigError as error:
        assert error.remedy  # noqa: PT017  either outcome is right
    else:
        assert found == index


def test_record_of_a_later_release_is_refused(tmp_path):
    (home := Home(tmp_path)).kept.mkdir()
    home.model_record.write_text('{"version": 2}')
    with pytest.raises(NewerFormat):
        ModelRecord.load(home)
