"""The default rule clips a pull on the weights that move fastest, which the outer momentum remembers."""

import numpy as np

from p2pnode.updates.payload import Claim
from tests.p2pnode.defence.test_common_model import common

LENGTH, PUSHED, UNUSED = 4096, 0, 1


def share_of_a_mild_push(fast_weight):
    """No honest site trains two weights. The attacker pushes one of them, too little to stand out in one round."""
    model = common(LENGTH, codec="float32")
    model.momentum[fast_weight] = 20
    rows = np.random.default_rng(0).standard_normal((5, LENGTH), np.float32)
    rows[:, [PUSHED, UNUSED]] = 0
    rows[4, PUSHED] = 12
    return model.advance(5, {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)})[4].share


def test_mild_push_is_clipped_once_it_has_added_up_in_the_momentum():
    assert share_of_a_mild_push(fast_weight=UNUSED) > 0.95
    assert share_of_a_mild_push(fast_weight=PUSHED) < 0.5
