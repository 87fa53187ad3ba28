"""The command that measures the headline, prints its table and draws its picture."""

from pathlib import Path
from typing import Annotated

import torch
import typer
from rich.console import Console

from benchmarks.app import AsJson, app, report
from benchmarks.headline.measurement import Measurement
from benchmarks.headline.networks import SEEDS, Setting
from benchmarks.headline.picture import draw
from benchmarks.headline.table import STORED, rows
from benchmarks.quality.results import Results
from benchmarks.support import byzfl_library
from p2pnode.errors import ConfigError

CELLS = "all_honest", "fifth_absent", "false_labels", "fifth_attacks", "on_real_nodes"
"""These fields of a row are the README's columns. Each has a further field for its loss."""


@app.command()
def headline(
    data_dir: Annotated[Path | None, typer.Option(help="Folder with Fashion-MNIST, to train again.")] = None,
    out: Annotated[Path, typer.Option(help="Folder for the picture and the runs.")] = Path("runs/headline"),
    as_json: AsJson = False,
) -> None:
    """The README's table: both recipes and ByzFL's most robust rule, each under the worst attack of a search.

    It prints our stored runs. With --data-dir, it installs ByzFL, searches and trains again, which takes hours.
    It then skips the runs that --out has, so use a new folder after the code has changed.
    """
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--out {out}: {error.strerror}", remedy="choose another folder") from error
    console = Console(stderr=True, highlight=False)
    source = STORED if data_dir is None else out / STORED.name
    known = Results(source, read_only=data_dir is None)
    if data_dir is not None:
        byzfl_library.install()
        torch.set_num_threads(1)
        Measurement(Setting(data_dir), known, lambda run: console.out(f"training {run}")).complete()
    accuracies, losses = (" ".join(["network", *(cell + kind for cell in CELLS)]) for kind in ("", "_loss"))
    tables = {
        f"Test accuracy in %, mean of the seeds {', '.join(map(str, SEEDS))}. 'dsgd' is plain averaging": accuracies,
        "Test loss. 'nan' means that the training has diverged": losses,
        f"Test accuracy in % on real nodes, seed {SEEDS[0]}": "network real_all_honest real_false_labels",
        "The worst attack. 'reached' is the % of real aggregations that had it": "network worst_seed reached attack",
    }
    measured = list(rows(known))
    for title, columns in tables.items():
        report(measured, as_json, title, columns)
        if as_json:  # One object has the columns of all tables.
            break
    picture = out / ("stored.png" if data_dir is None else "headline.png")
    draw(known, picture)
    console.out(f"The runs are from {source}, and their picture is {picture}.")
