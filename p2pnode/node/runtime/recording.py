"""Records every input of a node's core, and replays them: the core must decide the same again, on any machine.

A recording is a text file, one JSON array per line: [call, arguments, result]. The first line holds the initial state.
The calls are those that reach the core from outside, and the answers of the signer, which holds the key. Vectors are
recorded by their digests alone, so a recording holds neither data nor secrets.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any

import numpy as np

from p2pnode.arrays.vectors import ARRAYS, Codes, WireVector
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import batch_signatures
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import RECORDING
from p2pnode.network import codec
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node import events
from p2pnode.node.assembly import assemble, bans_max
from p2pnode.node.core import NodeCore
from p2pnode.node.core_start import CoreStart, RoundsStart
from p2pnode.protocols import effects, faults, header
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds import effects as round_effects
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.steps import effects as step_effects
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.spill_file import SpillFile
from p2pnode.storage.vector_store import Admission, VectorStore
from p2pnode.system.user_files import read_lines

LINE_BYTES_MAX = 2**26

_INPUTS = {
    "core": ("handle", "admit"),
    "vectors": ("take", "keep_computed"),
    "partials": ("keep", "resume", "reject", "drop"),
}
"""The calls by which a shell changes the core's state."""

_ORACLE = ("sign", "reserve", "reserved")
"""The calls by which the core asks the signer."""

_TYPES: dict[str, type] = {
    name: value
    for module in (codec, effects, step_effects, events, faults, header, round_effects)
    for name, value in vars(module).items()
    if isinstance(value, type) and (is_dataclass(value) or issubclass(value, Enum | tuple))
} | {"Admission": Admission, "Codes": Codes, "CoreStart": CoreStart, "Plan": Plan, "RoundsStart": RoundsStart}


def to_json(value: Any) -> Any:  # noqa: ANN401
    """A value of the core as JSON. Vectors become null."""
    match value:
        case bytes():
            return {"hex": value.hex()}
        case Enum():
            return {"type": type(value).__name__, "value": value.value}
        case tuple() if hasattr(value, "_fields"):
            return {"type": type(value).__name__, "fields": [to_json(part) for part in value]}
        case list() | tuple():
            return [to_json(part) for part in value]
        case Mapping():
            return {"items": [[to_json(key), to_json(part)] for key, part in value.items()]}
        case np.ndarray():
            return None
        case _ if is_dataclass(value):
            parts = [to_json(getattr(value, field.name)) for field in fields(value) if field.compare]
            return {"type": type(value).__name__, "fields": parts}
        case _ if hasattr(value, "senders"):
            return {"beginning": [value.filled, sorted(value.senders)]}
        case _:
            return value


def from_json(value: Any) -> Any:  # noqa: ANN401
    """The value that `to_json` made this of."""
    match value:
        case list():
            return tuple(from_json(part) for part in value)
        case {"hex": digits}:
            return bytes.fromhex(digits)
        case {"items": items}:
            return {from_json(key): from_json(part) for key, part in items}
        case {"beginning": [filled, senders]}:
            return _Beginning(filled, set(senders))
        case {"type": name, "value": code}:
            return _TYPES[name](code)
        case {"type": name, "fields": parts}:
            return _TYPES[name](*map(from_json, parts))
        case _:
            return value


def record(
    core: NodeCore,
    vectors: VectorStore,
    signer: Any,  # noqa: ANN401
    start: CoreStart,
    genesis: Genesis,
    path: Path,
) -> None:
    """Write all inputs of a core that is about to run to a file."""
    file = path.open("w", buffering=1, encoding="utf-8")  # a line at a time, so that a crash loses only the last one
    _write(file, RECORDING.mark.decode(), json.loads(genesis.public.model_dump_json()), to_json(start))

    def watch(owner: Any, name: str, method: str) -> None:  # noqa: ANN401
        call: Callable[..., Any] = getattr(owner, method)

        def watched(*arguments: Any, **named: Any) -> Any:  # noqa: ANN401
            given = to_json([*arguments, *named.values()])
            result = call(*arguments, **named)
            _write(file, f"{name}.{method}", given, to_json(result))
            return result

        setattr(owner, method, watched)

    owners = {"core": core, "vectors": vectors, "partials": core.partials}
    for name, methods in _INPUTS.items():
        for method in methods:
            watch(owners[name], name, method)
    for method in _ORACLE:
        watch(signer, "signer", method)


def _write(file: IO[str], *line: Any) -> None:  # noqa: ANN401
    file.write(json.dumps(line, separators=(",", ":")) + "\n")


@dataclass(frozen=True, slots=True)
class Replay:
    """What came of a recording.

    Args:
        calls: how many inputs the core took.
        actions: how many actions it decided on.
        difference: the first decision that differs: its line, what was recorded, and what came out now; None if all are
            the same.
    """

    calls: int
    actions: int
    difference: tuple[int, str, str] | None = None


def replay(path: Path) -> Replay:
    """Run the core over a recording, until a decision differs.

    Raises:
        ConfigError: if the file is no recording, or another release has made it.
    """
    calls = actions = 0
    with TemporaryDirectory() as folder:
        lines = _lines(path)
        try:
            kind, *head = next(lines)[1]
            RECORDING.refuse_newer_mark(mark := str(kind).encode(), path)
            if RECORDING.is_earlier_mark(mark):
                raise ConfigError(
                    f"{path}: an earlier release has recorded it",
                    remedy="replay it with that release",
                    code="recording.earlier-release",
                )
            assert mark == RECORDING.mark
            network, start = head
            replayed = _Replayed(check(Genesis, network, str(path)), from_json(start), Path(folder))
        except (StopIteration, AssertionError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(
                f"{path}: no recording of a node", remedy="name a file of a home's recordings", code="recording.invalid"
            ) from error
        for number, (call, arguments, result) in lines:
            name, method = call.split(".")
            if name == "signer":
                replayed.signer.answers.append((method, arguments, result))
                continue
            found = to_json(replayed.call(name, method, from_json(arguments), result))
            calls, actions = calls + 1, actions + (len(result) if method == "handle" else 0)
            if found != result:
                return Replay(calls, actions, (number, *_first_difference(result, found)))
    return Replay(calls, actions)


def _lines(path: Path) -> Iterator[tuple[int, Any]]:
    """Numbered lines; the last one may be torn by a crash."""
    for number, line in enumerate(read_lines(path, LINE_BYTES_MAX, "name a file of a home's recordings"), start=1):
        if not line.endswith(b"\n"):
            return
        try:
            yield number, json.loads(line)
        except (ValueError, RecursionError) as error:
            raise ConfigError(
                f"{path}: no recording of a node, at line {number}", remedy="copy it again", code="recording.invalid"
            ) from error


def _first_difference(recorded: Any, found: Any) -> tuple[str, str]:  # noqa: ANN401
    if isinstance(recorded, list) and isinstance(found, list):
        for one, other in zip(recorded, found, strict=False):
            if one != other:
                return json.dumps(one), json.dumps(other)
        longer = max(recorded, found, key=len)[min(len(recorded), len(found))]
        return (json.dumps(longer), "nothing") if len(recorded) > len(found) else ("nothing", json.dumps(longer))
    return json.dumps(recorded), json.dumps(found)


class _Replayed:
    """A core that has no vectors, no disk and no key."""

    def __init__(self, genesis: Genesis, start: CoreStart, folder: Path) -> None:
        recipe, committee = genesis.resolved_recipe, genesis.committee
        self.vectors = _NamedVectors(start, recipe.dtype, recipe.total, folder)
        self.signer = _RecordedSigner()
        self.partials: PartialTransfers[Any] = PartialTransfers()
        keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
        scores = PeerScores(committee.n, bans_max(committee, recipe), start.ban_s, start.score_half_life_s)
        scores.restore(start.scores, genesis.network, start.now, 0.0)
        for slot, digest in start.proposed.items():
            self.vectors.put(slot, digest, self.vectors.announced_vector)
        sign_batch = list if batch_signatures.enabled_for(committee.n) else None
        self.core = assemble(
            genesis,
            start,
            self.signer,
            keys,
            self.vectors,
            self.partials,
            scores,
            sign_batch,  # type: ignore[arg-type]
        ).core

    def call(self, name: str, method: str, arguments: Any, result: Any) -> Any:  # noqa: ANN401
        match method:
            case "take":
                return self.vectors.take(arguments[0], self.vectors.announced_vector, finite=result)
            case "keep_computed":
                into, digest, _, *codes = arguments
                blank = [one._replace(data=np.broadcast_to(np.uint8(0), one.nbytes)) for one in codes if one]
                return self.vectors.keep_computed(into, digest, self.vectors.of(into), *blank)
            case _:
                return getattr(getattr(self, name), method)(*arguments)


class _NamedVectors(VectorStore):
    """Digests without their vectors: all have the same few bytes."""

    def __init__(self, start: CoreStart, dtype: int, total: bool, folder: Path) -> None:
        spill = _NamedSpill(folder, ARRAYS[dtype], 0, lambda why: None) if total else None
        read_own = None if start.own_in_memory else self._read_announced
        super().__init__(start.length, dtype, start.spare_vectors, read_own, spill)
        shape = (self.nbytes // self.array.itemsize,)
        self.announced_vector: WireVector = np.broadcast_to(np.zeros((), self.array), shape)

    def of(self, into: Slot | None) -> WireVector:
        return np.broadcast_to(np.zeros((), np.float32), (self.length,)) if into is None else self.announced_vector

    def keep_if_missing(self, digest: Digest, vector: WireVector) -> bool:
        return super().keep_if_missing(digest, self.announced_vector)

    def _read_announced(self, slot: Slot) -> WireVector:
        return self.announced_vector

    def _from_disk(self, digest: Digest) -> WireVector | None:
        return self.announced_vector if digest in self._on_disk or digest in (self._spill or ()) else None


class _NamedSpill(SpillFile):
    """Writes nothing."""

    def put(self, slot: Slot, digest: Digest, vector: WireVector) -> bool:
        if not self.also_for(slot, digest):
            self._places[digest] = slot, 0
        return True


class _RecordedSigner:
    """Gives the answers of the recording, in their order."""

    def __init__(self) -> None:
        self.answers: deque[tuple[str, Any, Any]] = deque()

    def sign(self, request: object) -> Any:  # noqa: ANN401
        return self._answer("sign", request)

    def reserve(self, request: object) -> Any:  # noqa: ANN401
        return self._answer("reserve", request)

    def reserved(self, slot_key: str) -> Any:  # noqa: ANN401
        return self._answer("reserved", slot_key)

    def _answer(self, method: str, argument: object) -> Any:  # noqa: ANN401
        """None where the core asks something else than it did: then its decision differs, too."""
        if self.answers and self.answers[0][:2] == (method, [to_json(argument)]):
            return from_json(self.answers.popleft()[2])
        return None


@dataclass(slots=True)
class _Beginning:
    filled: int
    senders: set[int]
