"""Decides which frozen weights a network's file of initial weights leaves out. These weights are the frozen base.

Code that gives equal bits twice on one machine may give other bits on the next, because torch rounds sines, products
and even random numbers differently on each kind of processor. So a frozen weight travels with the network, unless a
pretrained file holds it bit for bit.

There is one exception. A large base may come from files that cannot be found, such as pickles or another cache, or
its loader may convert it. Such weights are *presumed* to be loaded if they are too large to send as a precaution, and
if another process repeats them with other processor features. The founder is told, and the file keeps a digest of each,
so that a site with other bits learns which weight differs.
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from torch import nn

from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_files import are_small, pretrained_parameters, unmatched
from p2pnode.training.parameters.start_weights import in_pretrained_files
from p2pnode.training.parameters.tensors import stored_bytes

_TOLD_BYTES_MIN = 2**20


@dataclass(frozen=True)
class FrozenBase:
    """Names the frozen parameters that every site loads by itself.

    Attributes:
        names: All of them, by their names in the `state_dict`.
        presumed: The digest of each one that no pretrained file is known to hold.
        sent: The other frozen parameters, which travel for want of such a file. It is empty if they are small. The
            founder is told of them, since they may be a private backbone.
    """

    names: frozenset[str]
    presumed: dict[str, str]
    sent: tuple[str, ...]

    @property
    def metadata(self) -> dict[str, str]:
        """Returns the entries by which a file of initial weights lists the presumed weights, if there are any."""
        digests = {weights.plain_name(name): digest for name, digest in self.presumed.items()}
        return {weights.PRESUMED: json.dumps(digests, sort_keys=True)} if digests else {}


def frozen_base(
    module: nn.Module,
    second_build: Callable[[], Mapping[str, str]] | None = None,
    travelling: Collection[str] = (),
    personal: str | None = None,
) -> FrozenBase:
    """Returns the frozen parameters of the module that need not travel.

    Args:
        second_build: It returns the digests of the frozen parameters as another process has built them, by name. It is
            called only if some weights would be presumed. With None, these count as repeated.
        travelling: The names of weights that travel in any case.
        personal: It names the layers that each site keeps to itself. They neither travel nor belong to the base.
    """
    others = {*travelling, *weights.own_names(module, personal)}
    every = {name: each for name, each in weights.frozen(module).items() if name not in others}
    new = set(map(id, unmatched(module).new))
    frozen = {name: each for name, each in every.items() if id(each) not in new}
    in_files = in_pretrained_files(module, frozen, uniform=True).keys()
    pretrained = set(map(id, pretrained_parameters(module)))

    def too_large(names: list[str]) -> list[str]:
        # A large pretrained model does not keep the small tables of the user's own layers from travelling.
        groups = ([name for name in names if (id(frozen[name]) in pretrained) == inside] for inside in (True, False))
        return [name for group in groups if not are_small(frozen[name] for name in group) for name in group]

    unknown = too_large([name for name in frozen if name not in in_files])
    presumed = {name: weights.tensor_digest(frozen[name]) for name in unknown}
    if presumed and second_build is not None:
        again = second_build()
        presumed = {name: presumed[name] for name in too_large([n for n in unknown if again.get(n) == presumed[n]])}
    names = frozenset(in_files | presumed.keys())
    sent = tuple(name for name in every if name not in names)
    return FrozenBase(names, presumed, sent if stored_bytes(every[name] for name in sent) >= _TOLD_BYTES_MIN else ())
