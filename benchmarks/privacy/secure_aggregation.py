"""What secure aggregation costs one member of five in a round, beside the masking of a client of Flower's SecAgg+.

The member masks its update, checks those of four peers, computes the pieces that it vouches for, and opens the sum.
Neither side has a network. Their rounds alternate, and each figure is the median of the rounds after the first.
"""

import json
import os
import shutil
import statistics
import subprocess
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import typer

from benchmarks.app import AsJson, BenchFailed, Quick, Repeats, app, report, tracked
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.identity.keys import NodeKey
from p2pnode.errors import ConfigError
from p2pnode.masking.opening import Opening, piece
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import Place, Scheme

SIZES, QUICK_SIZES = (1_000_000, 10_000_000), (10_000,)
REPEATS, QUICK_REPEATS = 5, 1
MEMBERS, ME = 5, 2

Flower = Annotated[
    Path | None,
    typer.Option(help="The Python of an environment with flwr. Default: no comparison."),
]


@dataclass(frozen=True, slots=True)
class Row:
    """One size of the model. Times are of the processor.

    Args:
        bits: of the payload for each parameter, to each peer.
        piece_bits: the same of the one piece that the member fetches.
        peak_bytes: for each parameter, allocated beyond the member's update and what it received.
        ratio: the member's time over that of Flower's client.
    """

    parameters: int
    mask_ms: float
    check_ms: float
    open_ms: float
    total_ms: float
    bits: float
    piece_bits: float
    peak_bytes: float
    flower: str | None = None
    flower_ms: float | None = None
    flower_bits: float | None = None
    ratio: float | None = None


@app.command("secure-aggregation")
def secure_aggregation(
    flower: Flower = None, repeats: Repeats = None, quick: Quick = False, as_json: AsJson = False
) -> None:
    """A member's time, bytes and memory for masks, compared with Flower's SecAgg+."""
    if flower is not None and not shutil.which(flower):
        raise ConfigError(f"--flower {flower}: no such program. Name the Python of an environment with flwr.")
    rows = _measure(QUICK_SIZES if quick else SIZES, repeats or (QUICK_REPEATS if quick else REPEATS), flower)
    report(rows, as_json, f"Secure aggregation at one of {MEMBERS} members")


def _measure(sizes: Sequence[int], repeats: int, flower: Path | None) -> Iterator[Row]:
    for size in tracked(sizes, lambda size: f"{size:,} parameters"):
        member = _Member(size)
        with _flower_client(flower, size) as client:
            ours, theirs = zip(*[(member.round(), client()) for _ in range(1 + repeats)][1:], strict=True)
        phases = [1000 * statistics.median(times) for times in (*zip(*ours, strict=True), map(sum, ours))]
        tracemalloc.start()
        member.round()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        figures: list[Any] = [
            *phases,
            8 * member.scheme.nbytes / size,
            8 * member.scheme.piece_bytes / size,
            peak / size,
        ]
        if flower is not None:
            flower_ms = 1000 * statistics.median(each["seconds"] for each in theirs)
            figures += [theirs[0]["version"], flower_ms, 8 * theirs[0]["bytes"] / size, phases[-1] / flower_ms]
        yield Row(size, *figures)


class _Member:
    """One member, and all that it receives in a round. Its own payload is the same in each."""

    def __init__(self, size: int) -> None:
        self.scheme = Scheme(MEMBERS, 1, 1, size)
        self._secrets = [os.urandom(32) for _ in range(MEMBERS)]
        self._keys = [NodeKey.of_seed(secret).public_key for secret in self._secrets]
        self._update = np.random.default_rng(0).standard_normal(size, np.float32)
        self._payloads = {origin: self._masked(origin) for origin in range(MEMBERS)}
        seeds = {origin: each.own_seeds(0, self._secrets[0]) for origin, each in self._payloads.items()}
        self._piece = piece(self._payloads, seeds, ME)

    def round(self) -> list[float]:
        """The seconds to mask, to check, and to open."""
        marks = [time.process_time()]
        own = self._masked(ME)
        marks.append(time.process_time())
        payloads = self._payloads | {ME: own}
        seeds = {origin: each.own_seeds(ME, self._secrets[ME]) for origin, each in payloads.items()}
        passed = all(each.check(ME, seeds[origin]) for origin, each in payloads.items() if origin != ME)
        marks.append(time.process_time())
        opening = Opening(payloads)
        opening.add_own(seeds, self.scheme.held_by(ME))
        digest_of(self._piece)
        opening.add(ME, self._piece)
        mean = opening.result().mean(0.0)
        marks.append(time.process_time())
        if not passed or np.abs(mean[:1000] - self._update[:1000]).max() > 0.2:
            raise BenchFailed("the opened mean is not the members' update")
        return [end - start for start, end in pairwise(marks)]

    def _masked(self, origin: int) -> Payload:
        def random(count: int) -> bytes:
            return self._secrets[origin][::-1][:count]

        place = Place(bytes(32), 0, origin)
        x = rounded(self.scheme, self._update, 0.0, random)
        return Payload(self.scheme, place, mask(self.scheme, place, x, self._keys, random=random))


@contextmanager
def _flower_client(python: Path | None, size: int) -> Iterator[Callable[[], Any]]:
    """Yields a function that runs one round of the client, and returns its figures."""
    if python is None:
        yield dict
        return
    client = Path(__file__).parents[1] / "support" / "flower_client.py"
    command = [str(python), "-I", str(client), str(MEMBERS), str(size)]
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def one_round() -> object:
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError):
                process.stdin.write(b"\n")
            if not (line := process.stdout.readline()):
                raise BenchFailed(f"--flower {python}: the client ended. Install flwr==1.42.0 in that environment.")
            return json.loads(line)

        yield one_round
