"""Time of the passes that one site makes over the model in a round of `consensus`, with one thread and with several.

It runs the node's own code without links and disk. The numbers of threads take turns, because a machine's speed drifts,
and the median of each counts. All rounds are middle ones, with the outer momentum.
"""

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import numpy as np
import torch
import typer

from benchmarks.app import AsJson, Quick, app, report, tracked
from p2pnode.aggregation.kernels import threads as pool
from p2pnode.arrays.vectors import digest_of_parts
from p2pnode.config.consensus import CODECS, DEFAULT_CODEC
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.errors import ConfigError
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.updates.payload import Claim

PARAMETERS, QUICK_PARAMETERS = 100_000_000, 2_200_000
ROUNDS, QUICK_ROUNDS = 9, 1
ALL = "all"

_LAYER, _WIDTH = 4_000_000, 2000
_DRIFT = 1e-3


@dataclass(frozen=True, slots=True)
class Row:
    """One pass, or all of a round.

    Args:
        one_thread_ms, threads_ms: by the clock, with one thread and with `threads`. `ratio` divides these.
        one_thread_cpu_ms, threads_cpu_ms: the same in processor time, of all threads.
    """

    name: str
    parameters: int
    updates: int
    threads: int
    one_thread_ms: float
    threads_ms: float
    ratio: float
    one_thread_cpu_ms: float
    threads_cpu_ms: float


class Site:
    """A model in layers, the node's vectors, and the updates of its peers."""

    def __init__(self, length: int, updates: int, codec: str) -> None:
        f, self._random = (updates - 1) // 3, np.random.default_rng(0)
        recipe = build_recipe("consensus", Committee(updates, f), codec=codec, local_steps=10)
        training = Training(steps=10**6, local_batch=1, momentum=0.9, lr=1.0)
        self._common = first_model(self._random.standard_normal(length, np.float32), recipe, training, f)
        self._layers = [part.clone() for part in torch.split(torch.from_numpy(self._common.vector), _LAYER)]
        self._residual, self._transfers, self._step = np.zeros(length, np.float32), Transfers(), 0
        shapes = [(len(one) // math.gcd(len(one), _WIDTH), math.gcd(len(one), _WIDTH)) for one in self._layers]
        self._judge = Judge(Fold(shapes, b""), [*map(str, range(updates))], PeerId(0))
        encode = self._common.format.encode
        self._payloads = [
            encode(_DRIFT * self._random.standard_normal(length, np.float32), Claim()) for _ in range(updates)
        ]

    def round(self) -> dict[str, tuple[float, float]]:
        """Seconds of each pass: by the clock, and of the processor."""
        common, payloads, form, taken = self._common, self._payloads, self._common.format, {}
        vector, residual = torch.from_numpy(common.vector), torch.from_numpy(self._residual)
        self._step += 1
        for layer in self._layers:
            layer.numpy()[:] *= 1 - _DRIFT

        def timed(name: str, work: Callable[[], object]) -> None:
            clock, processor = time.perf_counter(), time.process_time()
            work()
            taken[name] = time.perf_counter() - clock, time.process_time() - processor

        timed("difference", lambda: self._transfers.add_difference(self._layers, vector, residual, self._step))
        timed("encode", lambda: form.take(self._residual, Claim(), payloads[0]))
        timed("validity", lambda: [form.is_valid(payload) for payload in payloads[1:]])
        found, sent = [], {PeerId(member): payload for member, payload in enumerate(payloads)}
        timed("inner products", lambda: found.append(common.aggregate(self._step, sent)))
        ((mean, usual_length),) = filter(None, found)
        if mean.pulls is not None and common.needs_opinions:
            timed("judge", partial(self._judge.enter, mean.pulls))
        timed("sum and outer step", lambda: common.move(self._step, mean, usual_length))
        state = [array.view(np.uint8) for array in (common.vector[:8], common.vector, common.momentum)]
        timed("hash", lambda: digest_of_parts(state, pool.granted()))
        timed("write", lambda: self._transfers.write(vector, self._layers))
        return taken | {ALL: (sum(one[0] for one in taken.values()), sum(one[1] for one in taken.values()))}


def measure(length: int, updates: int, codec: str, threads: int, rounds: int) -> Iterator[Row]:
    site, before = Site(length, updates, codec), torch.get_num_threads()
    times: dict[str, tuple[list[tuple[float, float]], ...]] = defaultdict(lambda: ([], []))
    torch.set_num_threads(1)  # as under torchrun
    try:
        site.round()  # it compiles, and touches new memory
        for _ in tracked(range(rounds), "round {}".format):
            for turn, count in enumerate((1, threads)):
                pool.grant(count)
                for name, seconds in site.round().items():
                    times[name][turn].append(seconds)
    finally:
        pool.grant(0)
        torch.set_num_threads(before)
    for name, turns in times.items():
        (one, one_cpu), (many, many_cpu) = (
            [1e3 * statistics.median(kind) for kind in zip(*each, strict=True)] for each in turns
        )
        yield Row(name, length, updates, threads, one, many, many / one, one_cpu, many_cpu)


@app.command()
def passes(
    parameters: Annotated[int | None, typer.Option(min=8, help="Of the model. Default: 100 million.")] = None,
    updates: Annotated[int, typer.Option(min=2, help="In a round, with the site's own.")] = 5,
    codec: Annotated[str, typer.Option(help=f"Of the updates: {', '.join(CODECS)}.")] = DEFAULT_CODEC,
    threads: Annotated[int, typer.Option(min=1, help="To compare with one thread.")] = 2,
    rounds: Annotated[int | None, typer.Option(min=1, help="With each number of threads.")] = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Time a site's passes over the model in a round, with one thread and with several."""
    if codec not in CODECS:
        raise ConfigError(f"--codec {codec}: there is no such codec. Remedy: use one of {', '.join(CODECS)}")
    length = parameters or (QUICK_PARAMETERS if quick else PARAMETERS)
    rows = measure(length, updates, codec, threads, rounds or (QUICK_ROUNDS if quick else ROUNDS))
    report(rows, as_json, "Medians of interleaved rounds")
