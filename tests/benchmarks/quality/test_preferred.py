from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.quality.model_sets import ATTACKER, ModelSets
from benchmarks.quality.preferred import Answers, Outcome, _halves, outcome
from tests.benchmarks.quality import own_words

WORK = replace(own_words.workload(None, 0, 5), steps=20, lr=0.3)


def test_site_that_is_left_out_has_no_effect(tmp_path):
    other = replace(WORK, parts=[*WORK.parts[:2], WORK.parts[0], *WORK.parts[3:]])
    one, changed = ModelSets(WORK, 0, tmp_path / "one"), ModelSets(other, 0, tmp_path / "other")
    assert np.array_equal(one.probabilities("drift", 2), changed.probabilities("drift", 2))
    assert not np.array_equal(one.probabilities("drift", 2), one.probabilities(None, 2))
    assert np.array_equal(one.probabilities("drift", ATTACKER), one.probabilities(None, ATTACKER))


@pytest.mark.parametrize("is_skewed", [False, True])
def test_choice_is_judged_on_samples_that_did_not_make_it(is_skewed):
    split = _halves(WORK, 0, 0, is_skewed=is_skewed)
    assert len(torch.unique(WORK.test[1][split.fresh > 0])) == (own_words.TOPICS_PER_SITE if is_skewed else 20)
    models = {None: ~split.chooses, 0: split.chooses}
    answers = {without: Answers(right, 1.0 - right, 1.0 - right) for without, right in models.items()}
    assert outcome(answers, split, None, has_each=True) == Outcome(True, 100, 0, 100)
