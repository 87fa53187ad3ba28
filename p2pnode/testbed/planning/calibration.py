"""Measures the processor time of each part of a step on this machine: gradients, rules, signatures, TLS.

Background processes meanwhile load the cores like the other nodes of the planned network. This also measures the share
of the cores that the nodes get on a machine with other work.
"""

import asyncio
import os
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory, TemporaryFile
from typing import cast

import numpy as np
import psutil
import torch
import uvloop

from p2pnode.arrays.vectors import Vector, digest_of, is_finite
from p2pnode.config.genesis import Training
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.config.recipe import Recipe
from p2pnode.config.site.cores import usable_cores
from p2pnode.config.site.home import Home
from p2pnode.config.site.threads import threads_for
from p2pnode.defence.stages.outer_step import Chunks
from p2pnode.errors import full_disk_errors
from p2pnode.network.tls import client_context, server_context
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.masked.member import scheme_of
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.system.files import flush, write_all
from p2pnode.testbed.planning.cost_model import OUTER_STEP, Aggregation, Calibration
from p2pnode.testbed.planning.masks import masked_round
from p2pnode.testbed.planning.subject import Subject
from p2pnode.training.local_step import aggregate_received
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.updates.chain import Chain
from p2pnode.updates.differences import DifferenceFormat
from p2pnode.updates.payload import Claim

ROUNDS = 4
"""Rounds that measure every part once. Their mean counts, because the speed of a shared core varies within seconds."""

REPEATS = 2
"""Least calls of each part per round, after one that loads and compiles."""

BRIEF_S = 0.02
"""Least duration of a measurement. Short parts repeat, because process clocks are coarse."""

AGGREGATED_MAX = 2**21
"""Numbers that a measured aggregation takes at most. The time for longer vectors is in proportion."""

_LOAD_PER_CORE = 4
"""The most background processes for each core. More would only slow the measurement."""

_WRITTEN_BYTES = 4 * 2**20
STREAM_BYTES = 16 * 2**20
STREAM_CHUNK_BYTES = 2**18
MESSAGES = 300
MESSAGE = bytes(150)
"""As long as a signed header."""

_SPIN = """
import os, sys
while os.getppid() == int(sys.argv[1]):
    for _ in range(500000): pass
"""

type Part = str | Aggregation
"""A field of `Calibration`, or an aggregation."""

type Contexts = tuple[ssl.SSLContext, ssl.SSLContext]
"""Of the server and the client."""


@dataclass(slots=True)
class BackgroundLoad:
    """The cores that the nodes get together, once the load has ended."""

    cores: float = 0.0


def calibrate(
    subject: Subject,
    recipe: Recipe,
    nodes: int,
    f: int,
    aggregations: set[Aggregation],
    *,
    here: bool,
    tls: bool,
    gpus: int = 0,
) -> Calibration:
    """Measure the parts of a step of the planned network.

    Args:
        here: whether all nodes share this machine.
        tls: whether TLS protects vectors.
        gpus: as in `Calibration`.
    """
    length = recipe.vector_length(subject.parameters)
    threads = torch.get_num_threads()
    torch.set_num_threads(threads_for(nodes=nodes) if here else threads)
    try:
        with TemporaryDirectory() as folder:
            parts = _parts(recipe, length, f, aggregations)
            parts.update(subject.parts.items())
            if recipe.consensus is not None:
                parts["writing"] = _writing()
            if recipe.codec is not None:
                parts |= _differences(recipe.codec, min(length, AGGREGATED_MAX))
            contexts = tls_contexts(Path(folder) / "net")
            with _background_load(min(nodes - 1, _LOAD_PER_CORE * usable_cores()) if here else 0) as load:
                rounds = [
                    {part: _processor_seconds(run) for part, run in parts.items()} | uvloop.run(_traffic(contexts, tls))
                    for _ in range(ROUNDS)
                ]
    finally:
        torch.set_num_threads(threads)
    seconds = {part: fmean(one[part] for one in rounds) for part in rounds[0]}
    aggregating = {one: seconds.pop(one) * length / _aggregated_length(one, length) for one in aggregations}
    seconds["hashing"] /= 4 * min(length, AGGREGATED_MAX)
    for part in seconds.keys() & {"encoding", "decoding"}:
        seconds[part] *= length / min(length, AGGREGATED_MAX)
    seconds["writing"] = seconds.get("writing", 0.0) / _WRITTEN_BYTES
    seconds.update(subject.seconds.items())
    return Calibration(aggregating=aggregating, cores=load.cores, gpus=gpus, **cast(dict[str, float], seconds))


def _parts(recipe: Recipe, length: int, f: int, aggregations: set[Aggregation]) -> dict[Part, Callable[[], object]]:
    vector = np.random.default_rng(0).standard_normal(min(length, AGGREGATED_MAX), np.float32)
    key = NodeKey.generate()
    verifier, signature = SignatureVerifier([key.public_key]), key.sign(MESSAGE)
    return {one: _aggregation(one, recipe, length, f) for one in aggregations} | {
        "hashing": lambda: digest_of(vector) and is_finite(vector),
        "signing": lambda: key.sign(MESSAGE),
        "checking": lambda: verifier(PeerId(0), MESSAGE, signature),
    }


def _differences(codec: str, length: int) -> dict[Part, Callable[[], object]]:
    base, start, model = np.random.default_rng(0).standard_normal((3, length), np.float32)
    chain, form = Chain(codec, length, [slice(0, length)]), DifferenceFormat(codec, length)
    chain.note_proposed(Slot(0), digest_of(base), base)
    chain.note_adopted(1, start)
    proposal, codes = chain.round(Slot(1), model)
    digest = digest_of(proposal)
    return {
        "encoding": lambda: chain.round(Slot(1), model),
        "decoding": lambda: codes and form.decode(codes.data, base, digest, proposal),
    }


def _writing() -> Callable[[], None]:
    data = np.random.default_rng(0).bytes(_WRITTEN_BYTES)

    def write() -> None:
        with full_disk_errors(), TemporaryFile() as file:
            write_all(file.fileno(), data)
            flush(file.fileno())

    return write


def _aggregation(aggregation: Aggregation, recipe: Recipe, length: int, f: int) -> Callable[[], object]:
    rule, count = aggregation
    random = np.random.default_rng(0)
    length = _aggregated_length(aggregation, length)
    rows = [random.standard_normal(length, np.float32) for _ in range(count)]
    if rule == OUTER_STEP:
        return _outer_step(recipe, rows, f)
    model = torch.zeros(length, device="cpu")

    def aggregate() -> None:
        aggregate, _ = aggregate_received(rule, rows, 0 if rule == "mean" else f, 0, model, lambda _: None)
        model.copy_(torch.as_tensor(aggregate, device="cpu"))

    return aggregate


def _outer_step(recipe: Recipe, rows: list[Vector], f: int) -> Callable[[], object]:
    """A round in the middle of a run: the first and the last have no momentum."""
    model = first_model(np.zeros_like(rows[0]), recipe, Training(steps=3, local_batch=1, momentum=0.0, lr=1.0), f)
    if (scheme := scheme_of(recipe, Committee(len(rows), f), len(rows[0]))) is not None:
        masked = masked_round(scheme, rows[0])
        return lambda: model.move(1, Chunks(masked()), 1.0)
    updates = {PeerId(member): model.format.encode(row, Claim()) for member, row in enumerate(rows)}
    transfers, base, residual = Transfers(), torch.from_numpy(model.vector), np.empty_like(rows[0])
    weights = [torch.zeros_like(base)]

    def step() -> object:
        residual[:] = rows[0]
        transfers.add_difference(weights, base, torch.from_numpy(residual), 1)
        model.format.take(residual, Claim())
        model.advance(1, updates)
        transfers.write(base, weights)
        return [digest_of(part) for part in (model.vector, model.momentum) if len(part)]

    return step


def _aggregated_length(aggregation: Aggregation, length: int) -> int:
    return min(length, -(-AGGREGATED_MAX // aggregation[1]))


def _processor_seconds(run: Callable[[], object]) -> float:
    """Processor time of a call, over all threads."""
    run()
    calls, began = 0, time.process_time()
    while calls < REPEATS or time.process_time() - began < BRIEF_S:
        run()
        calls += 1
    return (time.process_time() - began) / calls


@contextmanager
def _background_load(others: int) -> Iterator[BackgroundLoad]:
    """Load the cores like `others` further nodes, and measure how much of them one node more would get."""
    load = BackgroundLoad(1.0)
    command = [sys.executable, "-S", "-c", _SPIN, str(os.getpid())]
    # A process group of their own: Ctrl-C reaches this process only, which ends them.
    processes = [psutil.Popen(command, process_group=0) for _ in range(others)]
    try:
        for process in processes:
            process.cpu_percent()  # The next call measures from this one on.
        yield load
        if others:
            load.cores = min(usable_cores(), fmean(one.cpu_percent() for one in processes) / 100 * (others + 1))
    finally:
        for process in processes:
            process.kill()
            process.wait()


class _End(asyncio.Protocol):
    """One end of a connection, which counts received bytes and can echo them."""

    def __init__(self) -> None:
        self.echoes = False
        self.transport: asyncio.Transport | None = None
        self._missing = 0
        self._complete = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's transports have classes of their own

    def data_received(self, data: bytes) -> None:
        self._missing -= len(data)
        if self.echoes:
            self.write(data)
        if self._missing <= 0:
            self._complete.set()

    def write(self, data: bytes | memoryview) -> None:
        assert self.transport is not None
        self.transport.write(data)

    def receive(self, nbytes: int) -> Awaitable[bool]:
        """Wait for so many more bytes."""
        self._missing = nbytes
        self._complete.clear()
        return self._complete.wait()


async def _traffic(contexts: Contexts, tls: bool) -> dict[Part, float]:
    """Processor time of a byte and a message."""
    far, near, server = await _connect(contexts)
    message = await _message_seconds(far, near)
    if not tls:  # messages always use TLS
        server.close()
        far, near, server = await _connect(None)
    carrying = await _byte_seconds(far, near)
    for end in (far, near):
        assert end.transport is not None
        end.transport.close()
    server.close()
    return {"carrying": carrying, "message": message}


async def _connect(contexts: Contexts | None) -> tuple[_End, _End, asyncio.Server]:
    server_side, client_side = contexts or (None, None)
    loop, far = asyncio.get_running_loop(), _End()
    server = await loop.create_server(lambda: far, "127.0.0.1", 0, ssl=server_side)
    name = None if contexts is None else ""
    _, near = await loop.create_connection(
        _End, *server.sockets[0].getsockname(), ssl=client_side, server_hostname=name
    )
    while far.transport is None:
        await asyncio.sleep(0)
    return far, near, server


def tls_contexts(folder: Path) -> Contexts:
    """Create a network of the members `far` and `near` in the folder, and contexts for a link between them."""
    members = [MemberSpec(name, f"127.0.0.1:{port}", {}) for port, name in enumerate(("far", "near"), start=1)]
    training = {"task": "digits", "steps": 1, "local_batch": 1, "momentum": 0.0, "lr": 1.0}
    genesis = create_network(folder, members, {"f": 0, "recipe": {"name": "dsgd"}, "training": training})
    far, near = (Home(folder / member.name) for member in members)
    return server_context(far, genesis), client_context(near, genesis)


async def _message_seconds(far: _End, near: _End) -> float:
    far.echoes = True
    began = time.process_time()
    for _ in range(MESSAGES):
        answer = near.receive(len(MESSAGE))
        near.write(MESSAGE)
        await answer
    far.echoes = False
    return (time.process_time() - began) / (2 * MESSAGES)


async def _byte_seconds(far: _End, near: _End) -> float:
    data = memoryview(np.random.default_rng(0).bytes(STREAM_BYTES))  # uncached, like real vectors
    began = time.process_time()
    for begin in range(0, STREAM_BYTES, STREAM_CHUNK_BYTES):
        received = far.receive(STREAM_CHUNK_BYTES)
        near.write(data[begin : begin + STREAM_CHUNK_BYTES])
        await received
    return (time.process_time() - began) / STREAM_BYTES
