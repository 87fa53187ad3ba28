"""Defines the input of an aggregation rule: n vectors, called rows, in one (n, d) tensor or in n (d,) tensors."""

from collections.abc import Sequence
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

type Rows = Tensor | Sequence[Tensor]
"""The type of n ≥ 1 vectors that have one dtype and are on one device.

A node keeps received vectors separate, because stacking them would double their memory.
"""

Array = Any
"""The type of a tensor or a NumPy array, in code that takes both."""


def library(array: Array) -> ModuleType:
    """Returns torch for a tensor, and NumPy for an array."""
    return torch if isinstance(array, Tensor) else np


def each(rows: Rows) -> list[Tensor]:
    """Returns the rows as a list, without copying their values."""
    return list(rows.unbind(0)) if isinstance(rows, Tensor) else list(rows)


def stack_rows(rows: Rows, block: slice = slice(None)) -> Tensor:
    """Returns the coordinates `block` of all rows as one matrix. It is a view if the rows are already one tensor."""
    return rows[:, block] if isinstance(rows, Tensor) else torch.stack([row[block] for row in rows])
