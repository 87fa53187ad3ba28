"""The cost of the aggregation rules: their time as a multiple of the mean's, which reads the same vectors.

All rules take turns, so that other load on the machine affects them alike, and the median of each counts. On a CUDA
device, the rules are also compared with the bandwidth of a copy.
"""

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import torch
import typer
from torch import Tensor

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.support.memory import forget_peak, peak
from p2pnode.aggregation import RULES, aggregate
from p2pnode.errors import ConfigError, P2PNodeError

SIZES = ("10,2,5000000", "26,5,1000000", "64,15,300000")
QUICK_SIZES = ("10,2,100000", "26,5,50000")
REPEATS, QUICK_REPEATS = 15, 3

SECONDS_MAX = 60.0
"""Time limit per rule and size. A slower rule runs fewer times, but at least once."""

PIPELINES = ("nnm+mean", "nnm+trimmed-mean", "bucketing+median", "clip+mean", "arc+mean")
"""Pre-aggregations, each before a cheap rule."""

Call = Callable[[], Tensor]


@dataclass(frozen=True, slots=True)
class Row:
    """One rule at one size.

    Args:
        scratch_bytes: peak memory of a call besides its inputs; None where the system does not report it.
        bandwidth_fraction: of the vectors' bytes per second to those of a copy, on a CUDA device.
        note: the reason, if the rule refused these vectors.
    """

    rule: str
    n: int
    f: int
    d: int
    device: str
    seconds: float | None = None
    ratio_to_mean: float | None = None
    scratch_bytes: int | None = None
    bandwidth_fraction: float | None = None
    note: str = ""


@app.command()
def rules(
    size: Annotated[
        list[str] | None, typer.Option(help="n,f,d: vectors, Byzantine ones, coordinates; may be repeated.")
    ] = None,
    quick: Quick = False,
    threads: Annotated[int, typer.Option(min=1, help="CPU threads.")] = 2,
    as_json: AsJson = False,
    rule: Annotated[list[str] | None, typer.Option(help="Time only this beside torch.mean; may be repeated.")] = None,
) -> None:
    """Time every aggregation rule, torch.mean and torch.sort."""
    torch.set_num_threads(threads)
    sizes = [parse_size(text) for text in size or (QUICK_SIZES if quick else SIZES)]
    rows = measure(sizes, QUICK_REPEATS if quick else REPEATS, rule or ())
    report(rows, as_json, f"Medians of interleaved repeats, {threads} CPU threads")


def parse_size(text: str) -> tuple[int, int, int]:
    """n, f and d.

    Raises:
        ConfigError: if `text` is not three such numbers.
    """
    try:
        n, f, d = (int(part) for part in text.split(","))
    except ValueError:
        n, f, d = 0, 0, 0
    if not (n > f >= 0 and d > 0):
        raise ConfigError(f"--size {text}: not n,f,d with n > f ≥ 0 and d > 0. Remedy: write as 10,2,1000000")
    return n, f, d


def measure(sizes: Sequence[tuple[int, int, int]], repeats: int, only: Sequence[str] = ()) -> Iterator[Row]:
    """The rows of all rules, or `only` these, at all sizes, on the CPU and on a CUDA device if there is one."""
    for device in ("cpu", "cuda") if torch.cuda.is_available() else ("cpu",):
        for n, f, d in sizes:
            yield from _measure_size(n, f, d, device, repeats, only)


def _measure_size(n: int, f: int, d: int, device: str, repeats: int, only: Sequence[str]) -> Iterator[Row]:
    vectors = torch.randn(n, d, generator=torch.Generator().manual_seed(0)).to(device)
    calls, first, scratch, refused = _calls(vectors, f, only), {}, {}, []
    for name, call in list(calls.items()):
        try:
            first[name], scratch[name] = _first(call, device)
        except (P2PNodeError, torch.OutOfMemoryError) as error:
            refused.append(Row(name, n, f, d, device, note=str(error).splitlines()[0]))
            del calls[name]
    times: dict[str, list[float]] = {name: [] for name in calls}
    for turn in tracked(range(repeats), lambda _: f"n={n} f={f} d={d:,} {device}"):
        for name, call in calls.items():
            if turn == 0 or turn * first[name] < SECONDS_MAX:
                times[name].append(_seconds(call, device))
    median = {name: statistics.median(taken) for name, taken in times.items()}
    bandwidth = _copied_bytes_per_second(vectors) if device == "cuda" else None
    touched = (vectors.numel() + d) * vectors.itemsize
    for name, seconds in median.items():
        achieved = touched / seconds / bandwidth if bandwidth else None
        yield Row(name, n, f, d, device, seconds, seconds / median["torch.mean"], scratch[name], achieved)
    yield from refused


def _calls(vectors: Tensor, f: int, only: Sequence[str]) -> dict[str, Call]:
    calls: dict[str, Call] = {"torch.mean": lambda: vectors.mean(dim=0)}
    if not only:
        calls["torch.sort"] = lambda: vectors.sort(dim=0).values
    centre, names = vectors.mean(dim=0), only or (*RULES, *PIPELINES)
    aggregates = {name: partial(aggregate, name, vectors, f=f, own=0, centre=centre) for name in names}
    return calls | aggregates


def _first(call: Call, device: str) -> tuple[float, int | None]:
    """The time of a second call, and its peak memory besides its inputs; None where the system does not report it."""
    call()  # compiles and loads the rule
    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        seconds = _seconds(call, device)
        return seconds, torch.cuda.max_memory_allocated() - before
    resident = forget_peak()
    seconds = _seconds(call, device)
    return seconds, None if resident is None else max(0, peak() - resident)


def _seconds(call: Call, device: str) -> float:
    if device == "cuda":
        torch.cuda.synchronize()
    began = time.perf_counter()
    call()
    if device == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter() - began


def _copied_bytes_per_second(vectors: Tensor) -> float:
    """Bytes per second that a copy on the device reads and writes."""
    other = torch.empty_like(vectors)
    times = [_seconds(lambda: other.copy_(vectors), "cuda") for _ in range(REPEATS)]
    return 2 * vectors.numel() * vectors.itemsize / statistics.median(times)
