"""The command that measures the headline, prints its table and draws its picture."""

from pathlib import Path
from typing import Annotated

import torch
import typer
from rich.console import Console

from benchmarks.app import AsJson, app, report
from benchmarks.headline.measurement import Measurement
from benchmarks.headline.picture import draw
from benchmarks.headline.table import SEEDS, STORED, rows
from benchmarks.quality.results import Results
from benchmarks.support import byzfl_library
from p2pnode.errors import ConfigError


@app.command()
def headline(
    data_dir: Annotated[Path | None, typer.Option(help="Folder that holds fashion-mnist, to train again.")] = None,
    out: Annotated[Path, typer.Option(help="Folder for the picture and the runs.")] = Path("runs/headline"),
    as_json: AsJson = False,
) -> None:
    """The README's table: both recipes and ByzFL's most robust rule among ordinary sites, under the worst attacks.

    It prints our stored runs. With --data-dir, it installs ByzFL, searches and trains again, which takes hours.
    It then skips the runs that --out has, so use a new folder after the code has changed.
    """
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--out {out}: {error.strerror}", remedy="choose another folder") from error
    source = STORED if data_dir is None else out / STORED.name
    known = Results(source, read_only=data_dir is None)
    if data_dir is not None:
        byzfl_library.install()
        torch.set_num_threads(1)
        Measurement(data_dir, known, Results(out / "previews.jsonl")).complete()
    measured, seeds = list(rows(known)), ", ".join(map(str, SEEDS))
    figures = "network all_honest attacked attacked_loss on_real_nodes in_one_process reached"
    report(measured, as_json, f"Test accuracy in %, mean of the seeds {seeds}. 'nan' has diverged", figures)
    picture = out / ("stored.png" if data_dir is None else "headline.png")
    draw(measured, picture)
    Console(stderr=True, highlight=False).out(f"The runs are from {source}, and their picture is {picture}.")
