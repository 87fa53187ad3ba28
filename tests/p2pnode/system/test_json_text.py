import json
import math

import numpy as np
import pytest

from p2pnode.system.json_text import dump_json


def strictly(text):
    """Parse JSON as others do: Python alone accepts NaN and Infinity."""
    return json.loads(text, parse_constant=pytest.fail)


def test_numbers_that_json_lacks_become_null_at_any_depth():
    given = {"a": math.nan, "b": [math.inf, (1.5, -math.inf)], "c": {"d": np.float64("nan")}, "e": None, "f": True}
    assert strictly(dump_json(given)) == {"a": None, "b": [None, [1.5, None]], "c": {"d": None}, "e": None, "f": True}
