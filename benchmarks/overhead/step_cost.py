"""What the hooks of `p2pnode.attach` add to one optimizer step between two exchanges, on small models."""

import json
import statistics
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, Quick, app, report
from benchmarks.overhead.loops import testnet

_STEPS = 200
"""Of one turn. A round has more, so no turn has an exchange."""


@dataclass(frozen=True)
class Row:
    """Times are medians over the turns, in microseconds. A ratio is the median of those of neighbouring turns."""

    model: str
    plain: float
    attached: float
    ratio: float
    ratio_without_guesses: float


@app.command()
def step_cost(
    turns: Annotated[int, typer.Option(min=1, help="Turns with and without attach, in one process.")] = 25,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """The time of an optimizer step with and without attach: Adam, batches of 32, one thread."""
    rows = []
    for name in ("mlp",) if quick else ("mlp", "cnn"):
        with TemporaryDirectory() as folder:
            file = Path(folder, "times.json")
            arguments = (name, str(2 if quick else turns), str(file))
            script = [sys.executable, "-m", "benchmarks.overhead.step_cost", *arguments]
            testnet(Path(folder, "net"), f"--nodes 1 --byzantine 0 --f 0 --steps 1 --local-steps {2 * _STEPS}", script)
            plain, *attached = json.loads(file.read_bytes())
        ratios = (statistics.median(one / other for one, other in zip(each, plain, strict=True)) for each in attached)
        rows.append(Row(name, statistics.median(plain), statistics.median(attached[0]), *ratios))
    report(rows, as_json, "one optimizer step; microseconds")


def _measure(name: str, turns: int, file: Path) -> None:
    import torch
    from torch import nn

    import p2pnode

    class Digits(nn.Module):
        """Each of its layers gets a hook, as in most scripts."""

        def __init__(self) -> None:
            super().__init__()
            self.first = nn.Linear(64, 128) if name == "mlp" else nn.Conv2d(1, 16, 3)
            self.last = nn.Linear(128 if name == "mlp" else 16 * 36, 10)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            logits: torch.Tensor = self.last(self.first(x).relu().flatten(1))
            return logits

    def turn() -> float:
        seconds = []
        for _ in range(_STEPS):
            began = time.perf_counter()
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            seconds.append(time.perf_counter() - began)
        return 1e6 * statistics.median(seconds)

    torch.set_num_threads(1)
    model, x, y = Digits(), torch.randn((32, 64) if name == "mlp" else (32, 1, 8, 8)), torch.randint(10, (32,))
    optimizer = torch.optim.Adam(model.parameters(), 1e-5)
    plain, attached = list[float](), {True: list[float](), False: list[float]()}
    for number in range(1, turns + 1):
        for shows, times in attached.items():
            with suppress(InterruptedError), p2pnode.attach(model, optimizer, show_common=shows):
                times.append(turn())
                if number < turns or shows:
                    raise InterruptedError  # the next block begins the round again
            if shows:
                plain.append(turn())
    file.write_text(json.dumps([plain, *attached.values()]), encoding="utf-8")


if __name__ == "__main__":
    _measure(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
