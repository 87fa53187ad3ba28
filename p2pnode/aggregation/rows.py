"""Defines the input of an aggregation rule: n vectors, called rows, in one (n, d) tensor or in n (d,) tensors."""

from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch import Tensor

Rows: TypeAlias = Tensor | Sequence[Tensor]
"""The type of n ≥ 1 vectors that have one dtype and are on one device.

A node keeps received vectors separate, because stacking them would double their memory.
"""


def each(rows: Rows) -> list[Tensor]:
    """Returns the rows as a list, without copying their values."""
    return list(rows.unbind(0)) if isinstance(rows, Tensor) else list(rows)


def stack_rows(rows: Rows, block: slice = slice(None)) -> Tensor:
    """Returns the coordinates `block` of all rows as one matrix. It is a view if the rows are already one tensor."""
    return rows[:, block] if isinstance(rows, Tensor) else torch.stack([row[block] for row in rows])
