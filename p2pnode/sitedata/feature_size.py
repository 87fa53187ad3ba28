"""Measures the order of magnitude of a site's features, by which its peers notice other units.

No site has agreed to send the size of its labels, which shows the share of ill patients, for example. So only a tensor
that is known to hold features is measured. The form of a sample decides that, and never its values.
"""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from p2pnode.training.datasets.batches import Batch
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples

_FEATURE_KEYS = "x", "features", "input", "inputs", "image", "pixel_values", "input_values", "input_features"

_SAMPLES_MAX = 32


def magnitude_of(samples: Samples, rows: Tensor | None = None, *, is_ordered: bool) -> int | None:
    """Returns the rounded log₂ of the features' root mean square, or None if the features are not known.

    Integers have no such size: they are tokens, or pixels that are scaled later. A few evenly spaced samples are read
    one by one, since they may be large or differ in shape.

    Args:
        rows: limits the choice to these samples. None stands for all.
        is_ordered: whether a pair is known to be (features, labels). A script may read its samples in any order.
    """
    count = len(samples if rows is None else rows)
    chosen, squares = torch.arange(0, count, 1 + count // _SAMPLES_MAX, device="cpu"), []
    with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):
        for row in torch.split(chosen if rows is None else rows[chosen], 1):
            try:
                features = _features(*samples.take(row), is_ordered=is_ordered)
                if features is None or not features.is_floating_point():
                    return None
                squares.append(float(features.detach().float().square().nanmean()))
            except Exception:  # A script may read its samples in a way of its own, and training reports a damaged one.
                return None
    return round(math.log2(sum(squares) / len(squares)) / 2) if 0 < sum(squares) < math.inf else None


def _features(inputs: Batch, labels: Batch, *, is_ordered: bool) -> Tensor | None:
    """Returns the features of one sample, or None if each of its tensors might be a label."""
    if not isinstance(inputs, Tensor):
        return _by_name(inputs)
    if inputs is labels:  # The only tensor of a sample has its label too, as a row of a table does.
        return None
    has_one_label = isinstance(labels, Tensor) and labels.numel() == 1
    return inputs if is_ordered or (has_one_label and inputs.numel() > 1) else None


def _by_name(inputs: Batch) -> Tensor | None:
    """Returns the tensor of several values that alone has a usual name of features in the sample's first part."""
    if isinstance(inputs, list | tuple) and inputs:
        return _by_name(inputs[0])
    match [inputs[name] for name in _FEATURE_KEYS if name in inputs] if isinstance(inputs, Mapping) else []:
        case [Tensor() as features]:
            return features if features.numel() > 1 else None
        case [nested]:
            return _by_name(nested)
    return None
