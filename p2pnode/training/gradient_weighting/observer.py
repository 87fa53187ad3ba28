"""Follows the optimizers of a model, and reads from them at the end of a round what the weighting needs."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from p2pnode.training.gradient_weighting import moments
from p2pnode.training.gradient_weighting.reach import Reach, reach_of
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.gradient_weighting.weighting import Reading
from p2pnode.training.gradient_weighting.writes import WriteWatch
from p2pnode.training.host_copies import each_on_host, grouped
from p2pnode.training.parameters.sharded import Box, is_sharded, local

type _Addresses = tuple[tuple[int, ...], ...]


class _Watches:
    """Watches the exchanged tensors of one optimizer for writes, with one `WriteWatch` for each device.

    Args:
        held: the index of each tensor among the exchanged ones, the index of its parameter group, and its memory.

    Attributes:
        reaches: the bounds of the steps of each parameter group in the present round, by the group's index.
    """

    def __init__(self, held: Sequence[tuple[int, int, Tensor]]) -> None:
        self.indices, self.reaches = {index for index, _, _ in held}, defaultdict[int, Reach](Reach)
        self.by_device = [
            (WriteWatch([memory for _, _, memory in each]), [(index, group) for index, group, _ in each])
            for each in grouped(held, lambda one: (one[2].device, 0), 0)
        ]

    def note_settings(self, optimizer: Optimizer, *, may_wait: bool) -> None:
        """Records the optimizer's present settings. One that is on a GPU is read only if the host may wait."""
        for index, group in enumerate(optimizer.param_groups):
            self.reaches[index] = self.reaches[index].widened(reach_of(group, may_wait=may_wait))


class Observer:
    """Is told of every step of the optimizers that train a model, and takes a `Reading` at the end of each round.

    It changes neither the model nor an optimizer. Only `read` waits for a GPU. An optimizer whose second moment it
    cannot read, such as SGD, costs nothing after the first round.

    A tensor without elements has no sizes. A process whose shard of a tensor is empty adds nothing to that tensor's
    sizes, and does not watch it for writes. So the reading of a sharded model has the sizes of the unsharded one.

    Args:
        parameters: the exchanged parameters, in the order of the flat vector.
        memory: the tensor that holds each parameter's values for the whole run. By default, that is the parameter.
        own_box: returns the part of a parameter that this process holds, if the model is sharded.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        memory: Mapping[Tensor, Tensor] | None = None,
        own_box: Callable[[Tensor], Box] = lambda _: (),
    ) -> None:
        self._memory, self._own_box = memory, own_box
        self._format = SizeFormat([each.shape for each in parameters])
        self._indices = {
            each: index for index, each in enumerate(parameters) if each.numel() and moments.is_plain(local(each))
        }
        self._watches: dict[_Addresses, _Watches] = {}
        """A new optimizer of the same parameters finds their watches here. No tensor has more than one watch."""
        self._stepping = WeakKeyDictionary[Optimizer, _Watches | None]()
        """The optimizers that have stepped in this round, in the order of their first steps, with their watches."""
        self._ignored = WeakSet[Optimizer]()
        self._unwatched: set[int] = set()
        """These tensors were without a watch for a part of this round, and so count as written."""

    def follow(self, optimizer: Optimizer) -> None:
        """Begins a round with this optimizer, at the present weights."""
        self._watches_of(optimizer)
        self._unwatched.clear()

    def before_step(self, optimizer: Optimizer) -> None:
        """Notes that an optimizer of the model is about to step."""
        watches = self._stepping[optimizer] = None if optimizer in self._ignored else self._watches_of(optimizer)
        for watch, _ in watches.by_device if watches else ():
            watch.compare()

    def after_step(self, optimizer: Optimizer) -> None:
        """Notes that an optimizer has stepped. It ignores one for which `before_step` was never called."""
        if (watches := self._stepping.get(optimizer)) is not None:
            for watch, _ in watches.by_device:
                watch.stepped()
            watches.note_settings(optimizer, may_wait=False)

    def compare(self) -> None:
        """Records the changes since the last step as writes. Call it before the node changes trained weights."""
        for watches in list(self._watches.values()):
            for watch, _ in watches.by_device:
                watch.compare()

    def accept(self) -> None:
        """Notes that the node itself has changed the weights, which is no write of the script."""
        for watches in list(self._watches.values()):
            for watch, _ in watches.by_device:
                watch.accept()

    def read(self, add_up: Callable[[NDArray[np.float64]], None] = lambda _: None) -> Reading:
        """Ends the round, and returns the site's gradient sizes and its written tensors.

        Args:
            add_up: replaces a vector by its sum over the processes of this site. All of them must then call `read`.
        """
        form = self._format
        optimizers, numbers = self._understood(), np.zeros(form.nbytes + 2 * len(form.parts))
        sums, (copies, written) = numbers[: form.nbytes], numbers[form.nbytes :].reshape(2, -1)
        self._collect(optimizers, sums, copies, written)
        add_up(numbers)
        for part, count in zip(form.parts, copies.tolist(), strict=True):
            # Replicas of a model count a tensor several times, and its shards count it once together.
            counted = count * part.length or 1.0
            sums[part.rows] *= len(sums[part.rows]) / counted
            sums[part.columns] *= part.width / counted
        sizes = form.encode(sums, (copies > 0).tolist())
        return Reading(sizes, (written > 0).tolist(), any(map(_runs_other_code, optimizers)))

    def _understood(self) -> list[Optimizer]:
        """Returns the optimizers of this round that have a second moment, and stops watching all others."""
        stepping = list(self._stepping)
        understood = [
            optimizer
            for optimizer in stepping
            if any(moments.is_understood(moments.state_of(optimizer, each), each) for each, _ in self._held(optimizer))
        ]
        self._stepping.clear()
        self._ignored = WeakSet(each for each in stepping if each not in understood)
        kept = [self._watches_of(each) for each in understood]
        for optimizer, watches in zip(understood, kept, strict=True):
            watches.note_settings(optimizer, may_wait=True)
        self._watches = {addresses: each for addresses, each in self._watches.items() if each in kept}
        return understood

    def _collect(self, optimizers: Sequence[Optimizer], *totals: NDArray[np.float64]) -> None:
        """Adds this process's sums of the moments, its share of each tensor, and its writes to the three `totals`."""
        sums, copies, written = totals
        arriving: list[tuple[Tensor, NDArray[np.float64]]] = []
        states = {each: moments.state_of(one, each) for one in optimizers for each, _ in self._held(one)}
        for parameter, state in states.items():
            index, box = self._indices[parameter], self._own_box(parameter)
            part, length = self._format.parts[index], local(parameter).numel()
            found = moments.sums_of(state, parameter, part) if state else None
            # A parameter without a state has never had a gradient, so its sizes are zero.
            if found is not None or not state:
                copies[index] += length / parameter.numel()
            if found is not None and length:
                arriving.append((found.rows, sums[part.rows][box[:1] if part.has_rows else ()]))
                if found.columns is not None:
                    arriving.append((found.columns, sums[part.columns].reshape(parameter.shape[1:])[box[1:]]))

        ended = [(watches, *each) for watches in self._watches.values() for each in watches.by_device]
        evidence = [watch.end_round() for _, watch, _ in ended]
        downloaded = each_on_host([*(each for each, _ in arriving), *evidence], copied=False)
        for _, place in arriving:
            place += next(downloaded).double().numpy().reshape(place.shape)
        for watches, watch, held in ended:
            reaches = [watches.reaches[group] for _, group in held]
            written[[index for index, _ in held]] += watch.written(next(downloaded), reaches)
        for watches in self._watches.values():
            watches.reaches.clear()
        written[list(self._unwatched)] = 1
        self._unwatched.clear()

    def _watches_of(self, optimizer: Optimizer) -> _Watches:
        """Returns the watches of an optimizer's parameters. It makes new ones if there are none at their addresses."""
        addresses = _addresses(optimizer) if self._memory is None else ()
        if (watches := self._watches.get(addresses)) is None:
            held = [
                (self._indices[each], group, local(each) if self._memory is None else self._memory[each])
                for each, group in self._held(optimizer)
                if local(each).numel()
            ]
            watches = _Watches(held)
            replaced = [key for key, each in self._watches.items() if not each.indices.isdisjoint(watches.indices)]
            self._unwatched.update(watches.indices, *(self._watches.pop(key).indices for key in replaced))
            self._watches[addresses] = watches
        return watches

    def _held(self, optimizer: Optimizer) -> Iterator[tuple[Tensor, int]]:
        """Yields each exchanged parameter of an optimizer, with the index of its group."""
        for number, group in enumerate(optimizer.param_groups):
            yield from ((each, number) for each in group["params"] if each in self._indices)


def _runs_other_code(optimizer: Optimizer) -> bool:
    """Returns whether code that is not torch's may change the weights at the end of this optimizer's step."""
    is_of_torch = type(optimizer).__module__.split(".")[:2] == ["torch", "optim"]
    return not is_of_torch or bool(optimizer._optimizer_step_post_hooks)


def _addresses(optimizer: Optimizer) -> _Addresses:
    """Returns the address in memory of each parameter of each group. It changes if a script assigns to `.data`."""
    return tuple(
        tuple((local(each) if is_sharded(each) else each).data_ptr() for each in group["params"])
        for group in optimizer.param_groups
    )
