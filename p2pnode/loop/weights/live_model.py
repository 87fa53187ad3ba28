"""Reads and writes the parameters of a user's module in place, on any devices and in any floating-point dtypes.

Unlike `FlatModel`, it never moves a parameter, so optimizers, DDP's buckets and compiled graphs keep their tensors.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ShapeMismatch
from p2pnode.loop.distributed.gathering import ShardedTransfers, Shards
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.devices import CPU, wait_for
from p2pnode.training.host_copies import each_on_host
from p2pnode.training.parameters.flat_model import exchanged_parameters, trainable_parameters
from p2pnode.training.parameters.normalisation import norm_layers
from p2pnode.training.parameters.personal import Personal, is_personal, personal_part
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import is_dense, parts
from p2pnode.training.parameters.transfers import Scaling, Transfers, chunks
from p2pnode.training.parameters.weights import content, plain_names

_SAMPLED = 2**12
"""A check samples about this many numbers of each weight, so that it takes milliseconds even for a large model."""

OTHER_SHARDS = ConfigError(
    "the node cannot gather the shards of FSDP 1 and DeepSpeed",
    remedy="use DDP, or FSDP2's fully_shard",
    code="model.other-sharding-library",
)
"""This error refuses a model that FSDP 1 or DeepSpeed has sharded. Raise it `reworded`, to name the option at fault."""


class LiveModel:
    """Lets the node read and write a script's module as one flat float32 vector on the CPU, while the script trains it.

    The vector has the shape (d,), and holds the parameters that the members exchange, in the layout of
    `FlatModel.exchanged`.

    Args:
        model: This is the script's module, which may be wrapped in DDP, DataParallel or torch.compile.
        personal: It names the layers that each site trains for itself, and that the vector leaves out.
        folder: Large copies of the weights are kept in temporary files in this folder.

    Attributes:
        module: This is the model without those wrappers.
        entry: It says how the script has joined the network. Remedies take their words from it.
        wrappers: These are the wrappers of torch.compile and DataParallel, through which the script calls the model.
        length: This is d, the number of exchanged parameters.
        shards: It holds the weights that FSDP2 has sharded. If there are any, only rank 0 can call `read`, `write` and
            `add_difference`.

    Raises:
        ConfigError: The model is no module, is sharded by other means than FSDP2, or lacks the personal layers.
        TrainingError: The model has no trainable floating-point parameters.
    """

    def __init__(self, model: nn.Module, personal: Personal = None, folder: Path | None = None) -> None:
        self.module, self._folder = _unwrapped(model), folder
        self.entry: EntryPoint = ATTACH
        self.shards = Shards(self.module)
        self.personal = personal = personal_part(personal)
        self.wrappers = [
            each for each in nn.Module.modules(model) if hasattr(each, "_orig_mod") or type(each) is nn.DataParallel
        ]
        self.thawed_numbers = 0
        self._parallel = [
            each for each in nn.Module.modules(model) if isinstance(each, nn.parallel.DistributedDataParallel)
        ]
        self._find_trainable()
        self.norm_layers = list(norm_layers(self.module).values())
        self._layout = self._present_layout()
        self._transfers = ShardedTransfers(self.shards) if self.shards else Transfers()
        self._first_devices = {
            each.device for each in (*nn.Module.parameters(self.module), *nn.Module.buffers(self.module))
        }

    def settle(self) -> None:
        """Blocks until the model's GPUs have finished the work of all their streams. On the CPU it does nothing.

        Any thread may then use the model on any stream. An event would not do, because only the script knows on which
        streams it has used the model, and on which it will use it next.
        """
        # The script may have moved the model since the start.
        wait_for(self._first_devices.union(each.device for each in self._trainable.values()))

    @contextmanager
    def settled(self) -> Iterator[None]:
        """Orders the work inside this context after all earlier work on the model's GPUs, and before all later work."""
        self.settle()
        yield
        self.settle()

    @contextmanager
    def thawed(self, frozen: Sequence[nn.Parameter]) -> Iterator[None]:
        """Adds these frozen parameters to those that count as trainable, so that the members exchange them from now on.

        They have `requires_grad` only inside this context, and are frozen again when it ends.
        """
        self.thawed_numbers = sum(parameter.numel() for parameter in frozen)
        try:
            for parameter in frozen:
                parameter.requires_grad = True
            self._find_trainable()
            yield
        finally:
            for parameter in frozen:
                parameter.requires_grad = False

    @property
    def exchanged(self) -> list[nn.Parameter]:
        """Returns the parameters that the members exchange, in their order in the flat vector."""
        return list(self._exchanged.values())

    @property
    def own(self) -> list[Tensor]:
        """Returns the tensors that training changes and rounds do not exchange: personal parameters and running
        statistics.
        """
        personal = [each for name, each in self._trainable.items() if name not in self._exchanged]
        return personal + [buffer for layer in self.norm_layers for buffer in layer.buffers()]

    @property
    def changing(self) -> list[Tensor]:
        """Returns all tensors that training changes: the exchanged parameters, the personal ones, and running
        statistics.
        """
        return [*self._exchanged.values(), *self.own]

    @property
    def everything(self) -> list[Tensor]:
        """Returns all dense parameters and buffers of the module, which the other ranks copy from rank 0 at the start.

        Each rank keeps its own sparse or quantized weights, as under DDP, and its own shards.
        """
        return [
            each for each in (*nn.Module.parameters(self.module), *nn.Module.buffers(self.module)) if is_dense(each)
        ]

    @property
    def constants(self) -> dict[str, Tensor]:
        """Returns the weights that training should not change, by name: frozen parameters, and buffers other than
        statistics.

        Of a sharded weight, the result has this rank's part.
        """
        known = {*self._trainable.values(), *(buffer for layer in self.norm_layers for buffer in layer.buffers())}
        return {name: local(tensor) for name, tensor in self._weights().items() if tensor not in known}

    def is_personal(self, name: str) -> bool:
        """Returns True if the weight of this name belongs to a layer that each site trains for itself."""
        return is_personal(name, self.personal)

    def read(self) -> Tensor:
        """Returns a copy of the exchanged parameters as one flat float32 vector on the CPU."""
        vector = torch.empty(self.length, dtype=torch.float32, device=CPU)
        self._transfers.follow(self.exchanged)
        self._transfers.read(self.exchanged, vector)
        return vector

    def write(self, vector: Tensor) -> None:
        """Sets the exchanged parameters in place to the values of a flat float32 vector, rounded to their own dtypes.

        Raises:
            ShapeMismatch: The vector has another shape or dtype. Nothing changes then.
        """
        if vector.shape != (self.length,) or vector.dtype != torch.float32:
            raise ShapeMismatch(f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model {self.length}")
        self._transfers.write(vector, self.exchanged)
        # Inside torch.autocast, the next pass would otherwise use cached casts of the old weights.
        torch.clear_autocast_cache()

    def as_parameters(self, vector: Tensor) -> Snapshot:
        """Returns a `Snapshot` that presents a flat vector as values for the exchanged parameters, without copying it.

        Of a sharded parameter, the snapshot has only this rank's part.
        """
        # The shapes are those of the start, since the script may have resized a parameter.
        exchanged, shapes = self.exchanged, self._shapes
        values = zip(exchanged, shapes, vector.split_with_sizes([shape.numel() for shape in shapes]), strict=True)
        return Snapshot(exchanged, [flat.view(shape)[self.shards.own_box(each)] for each, shape, flat in values])

    def snapshot(self, tensors: Sequence[Tensor], source: Snapshot | None = None) -> Snapshot:
        """Returns a copy on the CPU of this rank's part of these tensors, which can later be restored into them.

        If `source` is given, its values for these tensors are copied instead of their present ones.
        """
        return Snapshot.taken(tensors, self._folder, source)

    def add_difference(self, base: Tensor, into: Tensor, t: int, scaling: Scaling | None = None) -> None:
        """Adds to the vector `into` how far training has moved the exchanged parameters since `write(base)`.

        The rounding of `base` to the parameters' dtypes does not count as movement.

        Raises:
            NonFinite: A parameter has NaN or infinity. The message names round t, and `into` is unchanged.
        """
        self._transfers.follow(self.exchanged)
        self._transfers.add_difference(self.exchanged, base, into, t, scaling)

    def require_same_parameters(self) -> None:
        """Checks that the model still has the trainable parameters and the layout that it had when the node started.

        All members have signed that layout, so a parameter outside it would not be exchanged.

        Raises:
            ConfigError: The script has unfrozen, added or replaced a parameter, or changed any weight's name, shape or
                dtype.
        """
        self.shards.reshard()
        known, entry = set(self._trainable.values()), self.entry
        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad and parameter not in known:
                raise ConfigError(
                    f"model: {name} was unfrozen, added or replaced after the node's start, so the members do not "
                    "exchange it",
                    remedy=f"give {entry.name} unfreeze=True, or the names of such layers, and create the network "
                    f"again. Add or replace layers before {entry.start}",
                    code="model.new-trainable-parameter",
                )
        if differing := self._layout ^ self._present_layout():
            raise ConfigError(
                f"model: {min(name for name, _, _ in differing)} was added, removed, resized or cast after the node's "
                "start, so the members' models differ",
                remedy=f"cast, prune or extend the model before {entry.start} or after {entry.end}; if its first pass "
                f"does so, run one before {entry.start}",
                code="model.layout-changed",
            )

    def require_even_ranks(self) -> None:
        """Checks that the script does not use DDP's `join`, which lets some ranks take fewer steps than others.

        At the end of a round, the other ranks would wait for these for ever.

        Raises:
            ConfigError: The script uses `join`.
        """
        if self._parallel and any(each._join_config.enable for each in self._parallel):  # type: ignore[union-attr]
            raise ConfigError(
                "model: under DDP's join, ranks take different numbers of steps, but a round ends at all of them "
                "together",
                remedy="give each rank as many batches, as DistributedSampler does",
                code="attach.uneven-ranks",
            )

    def _find_trainable(self) -> None:
        self._trainable = trainable_parameters(self.module)
        self._exchanged = exchanged_parameters(self.module, self.personal)
        self._shapes = [parameter.shape for parameter in self._exchanged.values()]
        self.length = sum(shape.numel() for shape in self._shapes)

    def _weights(self) -> dict[str, Tensor]:
        return plain_names(content(self.module, {}, None)[0])

    def _present_layout(self) -> set[tuple[str, torch.dtype, torch.Size]]:
        return {(name, tensor.dtype, tensor.shape) for name, tensor in self._weights().items()}


def spaced(tensor: Tensor, count: int) -> Tensor:
    """Returns about `count` evenly spaced numbers of a tensor as a vector on its device, if possible as a view.

    It copies at most one chunk of a tensor in another memory format, such as `channels_last`, at a time.
    """
    step = tensor.numel() // count | 1
    if tensor.is_contiguous():
        return tensor.detach().view(-1)[::step]
    return torch.cat([rows.reshape(-1)[-place.start % step :: step].clone() for rows, place in chunks([tensor])])


def samples(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yields some thousand evenly spaced numbers from this rank's part of each tensor, as a read-only vector on the
    CPU.
    """
    taken = (each if each.numel() < 2 * _SAMPLED else spaced(each, _SAMPLED) for each in map(local, tensors))
    return (each.reshape(-1) for each in each_on_host(taken, copied=False))


def checksums(groups: Iterable[Iterable[Tensor]]) -> list[int]:
    """Returns the `checksum` of each group of tensors. The host waits for a GPU no more often than for one group."""
    dense = [[part for each in group for part in parts(local(each)).values() if part.numel()] for group in groups]
    taken = samples(chain.from_iterable(dense))
    return [zlib.crc32(b"".join(map(_bytes, islice(taken, len(group))))) for group in dense]


def _bytes(vector: Tensor) -> bytes:
    """Returns the bytes of the numbers of a vector on the CPU, which may have any stride and dtype."""
    return torch.empty(len(vector), dtype=vector.dtype, device=CPU).copy_(vector).view(torch.uint8).numpy().tobytes()


def checksum(tensors: Iterable[Tensor]) -> int:
    """Returns a CRC-32 of evenly spaced numbers from each tensor, as a cheap sign of whether the tensors have changed.

    It misses a change that touches none of the sampled numbers.
    """
    return checksums([tensors])[0]


def marks_of(parameters: Sequence[Tensor], *, values: bool = True) -> list[int]:
    """Returns a list of numbers that changes when the parameters are written, so that two calls reveal a write.

    The list has each parameter's version counter. With `values` it also has a checksum of sampled values, which alone
    shows a write through `.data`.
    """
    return [each._version for each in parameters] + [checksum(parameters if values else ())]


def _unwrapped(model: object) -> nn.Module:
    """Returns the module inside any wrappers of DDP, DataParallel and torch.compile.

    Raises:
        ConfigError: The model is no module, is sharded by FSDP 1 or DeepSpeed, or has lazy buffers or offloaded
            parameters.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"model: a {type(model).__name__}", remedy="attach a torch.nn.Module", code="model.not-a-module"
        )
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _unwrapped(model.module)
    if isinstance(inner := getattr(model, "_orig_mod", None), nn.Module):
        return _unwrapped(inner)
    kinds = {type(part).__name__ for part in (*nn.Module.modules(model), *nn.Module.parameters(model))}
    if kinds & {"FullyShardedDataParallel", "FlatParameter", "DeepSpeedEngine"}:
        raise OTHER_SHARDS.reworded(f"model: {OTHER_SHARDS.text}")
    if lazy := next((name for name, each in model.named_buffers() if nn.parameter.is_lazy(each)), None):
        raise ConfigError(
            f"model: {lazy} has no shape yet", remedy="run the model once on a batch", code="model.lazy-weight"
        )
    if offloaded := next((name for name, each in model.named_parameters() if each.is_meta), None):
        raise ConfigError(
            f"model: {offloaded} is offloaded or not loaded, but the node needs all weights",
            remedy='load the model without offloading, as by device_map=0 for the first GPU, or "cpu"; a quantized '
            "base needs less memory",
            code="model.offloaded-weight",
        )
    return model
