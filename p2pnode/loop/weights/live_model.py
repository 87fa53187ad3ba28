"""Reads and writes the parameters of a user's module where they are, on any devices and in any floating-point dtypes.

Unlike `FlatModel` it moves nothing, so optimizers, DDP's buckets and compiled graphs keep their tensors.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ShapeMismatch
from p2pnode.loop.distributed.gathering import ShardedTransfers, Shards
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.parameters.flat_model import exchanged_parameters, trainable_parameters
from p2pnode.training.parameters.normalisation import norm_layers
from p2pnode.training.parameters.personal import Personal, is_personal, personal_part
from p2pnode.training.parameters.sharded import local, pieces
from p2pnode.training.parameters.tensors import is_dense, parts, raw
from p2pnode.training.parameters.transfers import Transfers, chunks
from p2pnode.training.parameters.weights import content, plain_names

_SAMPLED = 2**12
"""Numbers of a weight that a check looks at. So it takes milliseconds, also of a large model."""

OTHER_SHARDS = ConfigError(
    "the node cannot gather the shards of FSDP 1 and DeepSpeed",
    remedy="use DDP, or FSDP2's fully_shard",
    code="model.other-sharding-library",
)
"""The refusal of a model that FSDP 1 or DeepSpeed has sharded. Raise it `reworded`, to name the option at fault."""


class LiveModel:
    """A module, seen as a (d,) float32 vector on the CPU with the layout of `FlatModel.exchanged`.

    Args:
        folder: where large snapshots wait.

    Attributes:
        module: without the wrappers of DDP and torch.compile.
        entry: how the script has given it to the node. Remedies take their words from that.
        wrappers: those of torch.compile and DataParallel, which the script calls.
        length: d.
        shards: its sharded weights, if any. Only rank 0 can then `read`, `write` and `add_difference`.
        own: the tensors that training changes and rounds do not exchange: personal parameters and running statistics.

    Raises:
        ConfigError: if it is no module, is sharded otherwise than by FSDP2, or has no such personal part.
        TrainingError: if it has no trainable floating-point parameters.
    """

    def __init__(self, model: nn.Module, personal: Personal = None, folder: Path | None = None) -> None:
        self.module, self._folder = _unwrapped(model), folder
        self.entry: EntryPoint = ATTACH
        self.shards = Shards(self.module)
        self.personal = personal = personal_part(personal)
        self.wrappers = [
            each for each in model.modules() if hasattr(each, "_orig_mod") or type(each) is nn.DataParallel
        ]
        self.thawed_numbers = 0
        self._parallel = [each for each in model.modules() if isinstance(each, nn.parallel.DistributedDataParallel)]
        self._find_trainable()
        self.norm_layers = list(norm_layers(self.module).values())
        self._layout = self._present_layout()
        self._transfers = ShardedTransfers(self.shards) if self.shards else Transfers()

    @contextmanager
    def thawed(self, frozen: Sequence[nn.Parameter]) -> Iterator[None]:
        """From now on these parameters count as trainable. They are so inside, and frozen again afterwards."""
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
        return list(self._exchanged.values())

    @property
    def own(self) -> list[Tensor]:
        personal = [each for name, each in self._trainable.items() if name not in self._exchanged]
        return personal + [buffer for layer in self.norm_layers for buffer in layer.buffers()]

    @property
    def changing(self) -> list[Tensor]:
        """The exchanged parameters, and `own`."""
        return [*self._exchanged.values(), *self.own]

    @property
    def everything(self) -> list[Tensor]:
        """All dense weights. Each rank keeps its own sparse or quantized ones, as under DDP, and its shards."""
        return [each for each in (*self.module.parameters(), *self.module.buffers()) if is_dense(each)]

    @property
    def constants(self) -> dict[str, Tensor]:
        """All other weights by name: frozen parameters, and buffers."""
        known = {*self._trainable.values(), *(buffer for layer in self.norm_layers for buffer in layer.buffers())}
        return {name: local(tensor) for name, tensor in self._weights().items() if tensor not in known}

    def is_personal(self, name: str) -> bool:
        return is_personal(name, self.personal)

    def read(self) -> Tensor:
        """A copy of the exchanged parameters."""
        vector = torch.empty(self.length, dtype=torch.float32, device="cpu")
        for values, place in chunks(piece for each in self.exchanged for piece in pieces(each)):
            vector[place].view(values.shape).copy_(values)
        return vector

    def write(self, vector: Tensor) -> None:
        """Set the exchanged parameters, rounded to their dtypes.

        Raises:
            ShapeMismatch: if the vector has another shape or dtype; nothing changes.
        """
        if vector.shape != (self.length,) or vector.dtype != torch.float32:
            raise ShapeMismatch(f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model {self.length}")
        self._transfers.write(vector, self.exchanged)
        torch.clear_autocast_cache()  # inside torch.autocast, the next pass would use the old weights

    def as_parameters(self, vector: Tensor) -> Snapshot:
        """This rank's part of a vector, as values of the exchanged parameters. It shares the vector's memory."""
        exchanged, shapes = self.exchanged, self._shapes  # the script may have resized one
        values = zip(exchanged, shapes, vector.split_with_sizes([shape.numel() for shape in shapes]), strict=True)
        return Snapshot(exchanged, [flat.view(shape)[self.shards.own_box(each)] for each, shape, flat in values])

    def snapshot(self, tensors: Sequence[Tensor], source: Snapshot | None = None) -> Snapshot:
        """A copy of this rank's part of some weights, or of their values in `source`."""
        return Snapshot.taken(tensors, self._folder, source)

    def add_difference(self, base: Tensor, into: Tensor, t: int) -> None:
        """Add how far the parameters have moved since `write(base)`. Its rounding is no part of that.

        Raises:
            NonFinite: naming round t, if a parameter has NaN or infinity; `into` is unchanged.
        """
        self._transfers.follow(self.exchanged)
        self._transfers.add_difference(self.exchanged, base, into, t)

    def require_same_parameters(self) -> None:
        """Check that the loop trains only the parameters that it attached, in the layout that all members sign.

        Raises:
            ConfigError: if it has unfrozen, added or replaced one, or changed any weight's name, shape or dtype.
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
        """Check that DDP does not let some ranks take fewer steps: the others would wait for them for ever.

        Raises:
            ConfigError: if it does.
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


def sample(tensor: Tensor) -> Tensor:
    """Evenly spaced numbers of this rank's part of a tensor, on the CPU."""
    held = local(tensor)
    spaced = held.reshape(-1)[:: held.numel() // _SAMPLED | 1]
    return torch.empty(len(spaced), dtype=spaced.dtype, device="cpu").copy_(spaced)


def checksum(tensors: Iterable[Tensor]) -> int:
    """Of a `sample` of each tensor."""
    samples = (sample(part) for each in tensors for part in parts(local(each)).values() if part.numel())
    return zlib.crc32(b"".join(data for each in samples for data in raw(each)))


def marks_of(parameters: Sequence[Tensor], *, values: bool = True) -> list[int]:
    """Numbers that change if the parameters are written. Only their `values` show a write through `.data`."""
    return [each._version for each in parameters] + [checksum(parameters if values else ())]


def _unwrapped(model: object) -> nn.Module:
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"model: a {type(model).__name__}", remedy="attach a torch.nn.Module", code="model.not-a-module"
        )
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _unwrapped(model.module)
    if isinstance(inner := getattr(model, "_orig_mod", None), nn.Module):
        return _unwrapped(inner)
    kinds = {type(part).__name__ for part in (*model.modules(), *model.parameters())}
    if kinds & {"FullyShardedDataParallel", "FlatParameter", "DeepSpeedEngine"}:
        raise OTHER_SHARDS.reworded(f"model: {OTHER_SHARDS.text}")
    if lazy := next((name for name, each in model.named_buffers() if nn.parameter.is_lazy(each)), None):
        raise ConfigError(
            f"model: {lazy} has no shape yet", remedy="run the model once on a batch", code="model.lazy-weight"
        )
    if offloaded := next((name for name, each in model.named_parameters() if each.is_meta), None):
        raise ConfigError(
            f"model: {offloaded} is offloaded or not loaded, but the node needs all weights",
            remedy='load the model without offloading, as by device_map="cuda" or "cpu"; a quantized base needs less '
            "memory",
            code="model.offloaded-weight",
        )
    return model
