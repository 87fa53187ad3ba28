"""Two sites whose samples differ only in their labels send the same, whatever form the samples have."""

import random

import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from tests.p2pnode.sitedata import test_own_data
from tests.p2pnode.sitedata.test_loop_data import peers_of
from tests.p2pnode.sitedata.test_own_data import checked

pytestmark = pytest.mark.long

init = test_own_data.init

ROWS = 6
NAMES = {"features": ("x", "image", "scan"), "label": ("label", "y", "outcome"), "tokens": ("input_ids", "words")}


def drawn_form(draw, roles):
    """Returns a function that nests the values of these roles in tuples, lists and mappings."""
    if len(roles) == 1 and draw.random() < 0.8:
        return lambda values: values[roles[0]]
    cut = draw.randint(1, len(roles))
    groups = [[role] for role in roles] if draw.random() < 0.6 else [one for one in (roles[:cut], roles[cut:]) if one]
    parts, kind = [drawn_form(draw, group) for group in groups], draw.choice([tuple, list, dict])
    if kind is not dict:
        return lambda values: kind(part(values) for part in parts)
    keys = [draw.choice(NAMES[group[0]]) if len(group) == 1 else draw.choice(["inputs", "meta"]) for group in groups]
    return lambda values: {key: part(values) for key, part in zip(keys, parts, strict=True)}


def drawn_sites(seed):
    """Returns the data of two sites, and whether the label comes first."""
    draw, generator = random.Random(seed), torch.Generator().manual_seed(seed)
    roles = ["label", *draw.sample(["features", "tokens"], draw.randint(1, 2))]
    draw.shuffle(roles)
    form, holder = drawn_form(draw, roles), draw.choice(["list", "loader", "tensors", "table", "rows of a table"])
    shape = draw.choice([(), (1,), (4,), (2, 2)])
    features, labels = (torch.rand(ROWS, *each, generator=generator) for each in (draw.choice([(3,), (2, 2)]), shape))

    def site(scale):
        columns = {"features": features, "label": scale * labels, "tokens": torch.ones(ROWS, 5, dtype=torch.long)}
        flat = [columns[role].reshape(ROWS, -1) for role in roles]
        rows = [form({role: column[row] for role, column in columns.items()}) for row in range(ROWS)]
        return {
            "list": lambda: rows,
            "loader": lambda: DataLoader(rows, 2),
            "tensors": lambda: TensorDataset(*(columns[role] for role in roles)),
            "table": lambda: tuple(pd.DataFrame(one.numpy()) for one in flat),
            "rows of a table": lambda: TensorDataset(torch.cat(flat, 1)),
        }[holder]()

    return site(1), site(1000), roles[0] == "label"


def is_pair_with_bare_input(data):
    sample = data if isinstance(data, tuple) else getattr(data, "dataset", data)[0]
    return isinstance(sample, tuple | list) and len(sample) == 2 and hasattr(sample[0], "shape")


def test_sites_that_differ_only_in_their_labels_send_the_same(init):
    home, _ = init()
    ways = {"task": lambda data: checked(home, data).site.peers, "script": lambda data: peers_of(home, data)}
    leaks, measured = [], dict.fromkeys(ways, 0)
    for seed in range(250):
        *sites, label_is_first = drawn_sites(seed)
        for way, peers in ways.items():
            if way == "task" and label_is_first and is_pair_with_bare_input(sites[0]):
                continue  # It is no label, since the model gets nothing else.
            one, other = (peers(data).own for data in sites)
            leaks += [(seed, way)] * (one.document != other.document)
            measured[way] += one.magnitude is not None
    assert leaks == []
    assert min(measured.values()) >= 15, measured
