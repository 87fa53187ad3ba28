"""Finds the axes of a model's inputs whose size varies, and makes inputs that have any size along one of them."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

type Inputs = Mapping[str, Tensor]

BATCH = "batch"


@dataclass(frozen=True)
class Axis:
    """An Axis is a size that varies between batches, such as the number of rows or the length of padded text.

    Args:
        name: its name in the graph: `batch`, `length`, `length_2` and so on.
        places: the name and the dimension of each input that has this size.
    """

    name: str
    places: tuple[tuple[str, int], ...]

    def size(self, inputs: Inputs) -> int:
        name, dimension = self.places[0]
        return inputs[name].shape[dimension]

    def resized(self, inputs: Inputs, size: int, *, at_end: bool = False) -> dict[str, Tensor]:
        """Returns the inputs cut to this size, or filled up with copies of their first entry along this axis.

        The given entries come first, or last with `at_end`. A graph that drops either end then answers differently,
        even if it takes a maximum over the axis, which would not notice one of many repetitions.

        Each copy of fractional numbers is scaled by its own factor, because torch and ONNX rank equal values in
        different orders. Whole numbers may be tokens or masks, so they stay as they are.
        """
        kept = torch.arange(min(size, self.size(inputs)), device="cpu")
        copies = kept.new_zeros(size - len(kept))
        indices, found = torch.cat([copies, kept] if at_end else [kept, copies]), dict(inputs)
        factors = torch.cat([torch.ones(len(kept), device="cpu"), torch.linspace(0.5, 0.9, len(copies), device="cpu")])
        factors = factors.roll(len(copies) * at_end)
        for name, dimension in self.places:
            found[name] = found[name].index_select(dimension, indices)
            if found[name].is_floating_point() and found[name].nan_to_num().frac().any():
                found[name].movedim(dimension, -1).mul_(factors)
        return found

    def blank(self, inputs: Inputs, size: int) -> dict[str, Tensor]:
        """Returns inputs of this size that take no further memory, because they repeat one entry."""
        found = self.resized(inputs, 1)
        for name, dimension in self.places:
            found[name] = found[name].expand([size if at == dimension else -1 for at in range(found[name].dim())])
        return found

    def in_words(self, size: int) -> str:
        name, dimension = self.places[0]
        return f"{size:,} rows" if self.name == BATCH else f"the size {size:,} in dimension {dimension} of {name!r}"


def varying_axes(batches: Sequence[Inputs], rows: Sequence[int]) -> list[Axis]:
    """Returns the axes whose size differs between these batches. Dimensions that always agree are one axis.

    Args:
        rows: the number of samples in each batch.
    """
    places = defaultdict(list)
    for name, tensor in batches[0].items():
        for dimension in range(tensor.dim()):
            if len(set(sizes := tuple(batch[name].shape[dimension] for batch in batches))) > 1:
                places[sizes].append((name, dimension))
    others = [sizes for sizes in places if sizes != tuple(rows)]
    names = {sizes: f"length_{at + 1}" if at else "length" for at, sizes in enumerate(others)}
    return [Axis(names.get(sizes, BATCH), tuple(found)) for sizes, found in places.items()]
