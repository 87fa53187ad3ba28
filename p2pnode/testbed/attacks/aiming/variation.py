"""Shapes an attacker's pull to the inputs of each layer along which the honest updates vary."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

_MEMORY, _RENEWAL = 30, 8
"""The covariances are running means over the first number of rounds. The filters are renewed after the second."""

_COLUMNS_MAX = 1024
"""A tensor with more inputs stays as it is, since its covariance would be too large."""


class HonestVariation:
    """Keeps each tensor's covariance C over its inputs, of the honest updates' changes from one round to the next.

    A tensor counts as a matrix with a row for each output, and a bias as one row. A pull X becomes X·C·(C + εI)⁻¹,
    where ε is C's mean eigenvalue over `white`.
    """

    def __init__(self, white: float) -> None:
        self._white, self._rounds = white, 0
        self._last: Tensor | None = None
        self._covariances: dict[int, Tensor] = {}
        self._filters: dict[int, Tensor] = {}

    def filtered(self, pull: Tensor, honest: Tensor, shapes: Sequence[Sequence[int]]) -> Tensor:
        """Learns from this round's honest updates, and filters the pull. Without `shapes`, the pull stays as it is."""
        sizes = [*map(math.prod, shapes)]
        if sum(sizes) != len(pull):
            return pull
        columns = [math.prod(shape[1:] or shape) for shape in shapes]
        if self._last is not None and self._last.shape == honest.shape:
            self._learn((honest - self._last).split_with_sizes(sizes, dim=1), columns)
        self._last, parts = honest.clone(), [*pull.split_with_sizes(sizes)]
        for index, matrix in self._filters.items():
            parts[index] = (parts[index].view(-1, columns[index]) @ matrix).flatten()
        return torch.cat(parts)

    def _learn(self, changes: Sequence[Tensor], columns: Sequence[int]) -> None:
        self._rounds += 1
        for index, (change, width) in enumerate(zip(changes, columns, strict=True)):
            if not change.numel() or width > _COLUMNS_MAX:
                continue
            rows = change.reshape(-1, width).double()
            now = rows.T @ rows
            covariance = self._covariances.get(index, now).lerp(now, 1 / min(self._rounds, _MEMORY))
            self._covariances[index] = covariance
            if self._rounds % _RENEWAL == 1 and 0 < (mean := float(covariance.diagonal().mean())) < math.inf:
                values, vectors = torch.linalg.eigh(covariance / mean)
                self._filters[index] = (vectors * (values / (values + 1 / self._white)) @ vectors.T).to(change)
