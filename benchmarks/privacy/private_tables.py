"""What `--privacy` costs a network of tables with all defaults, over several splits into training and test rows."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean, stdev
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal

import numpy as np
import typer

from benchmarks.accuracy.hospitals import SITES
from benchmarks.app import AsJson, app, report, tracked
from benchmarks.support.networks import NO_LOG, temporary_homes
from p2pnode.cli.console import people
from p2pnode.cli.draft.data_options import Data, inferred_schema
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.config.settings.table import choose
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.sitedata.schema_file import schema_text

HOSPITALS = Data(
    target="num>0",
    columns="age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,slope,ca,thal,num",
    categories="cp,restecg,slope,thal",
)
"""The files as they are published, with an inferred schema."""

_TEST_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class Row:
    """Means over the splits, on the test rows of all sites.

    Args:
        lost: against the run without privacy on the same split; `lost_error` is its standard error.
        slope: of calibration.
    """

    privacy: str
    measure: str
    value: float
    lost: float | None
    lost_error: float | None
    slope: float | None
    slope_min: float | None
    slope_max: float | None


@app.command("private-tables")
def private_tables(
    *,
    data_dir: Annotated[Path, typer.Option(help="Folder with the four files processed.NAME.data; see also --target.")],
    target: Annotated[str | None, typer.Option(help="Train on the folder's CSV files instead, one a site.")] = None,
    model: Annotated[Literal["linear", "mlp"], typer.Option(help="Model of the tables.")] = "linear",
    privacy: Annotated[list[float] | None, typer.Option(help="An ε, instead of 1 and 3.")] = None,
    f: Annotated[int, typer.Option("--f", min=0, help="Sites that the network tolerates to be Byzantine.")] = 0,
    splits: Annotated[int, typer.Option(min=1, help="Number of random splits.")] = 10,
    first_split: Annotated[int, typer.Option(min=0, help="Seed of the first.")] = 0,
    as_json: AsJson = False,
) -> None:
    """Train on four hospitals' tables with and without privacy. The noise is secret, so no run repeats another."""
    files = sorted(data_dir.glob("*.csv")) if target else [data_dir / f"processed.{site}.data" for site in SITES]
    if not files or not all(file.is_file() for file in files):
        raise ConfigError(f"{data_dir}: tables are missing. Remedy: download them as in docs/train/tables.md")
    layout, budgets = replace(Data(target=target) if target else HOSPITALS, model=model), [None, *(privacy or (1, 3))]
    runs = []
    for seed in tracked(range(first_split, first_split + splits), "split {}".format):
        with TemporaryDirectory() as folder:
            data = _split(files, layout, seed, Path(folder))
            runs.append([_run(data, budget, f, seed) for budget in budgets])
    report(_rows(budgets, runs), as_json, f"Means of {splits} splits")


def _split(files: Sequence[Path], layout: Data, seed: int, folder: Path) -> Data:
    random, trained, tested = np.random.default_rng(seed), list[Path](), list[Path]()
    for file in files:
        lines = file.read_text(encoding="utf-8").splitlines()
        header = [] if layout.columns else [lines.pop(0)]
        random.shuffle(lines)
        cut = round(_TEST_SHARE * len(lines))
        for paths, name, rows in ((trained, "train", lines[cut:]), (tested, "test", lines[:cut])):
            paths.append(folder / f"{file.stem}-{name}.csv")
            paths[-1].write_text("\n".join([*header, *rows, ""]), encoding="utf-8")
    return replace(layout, table=trained, test_table=tested)


def _with_public_schema(data: Data) -> Data:
    """The categories of published tables are common knowledge. Each column may have empty cells, or other values."""
    assert data.table
    schema, file = inferred_schema(data.table, data), data.table[0].with_name("schema.toml")
    columns = (one.model_copy(update={"indicator": True, "other": bool(one.categories)}) for one in schema.columns)
    file.write_text(schema_text(schema.model_copy(update={"columns": tuple(columns)})), encoding="utf-8")
    return Data(table=data.table, test_table=data.test_table, schema=file)


def _run(data: Data, privacy: float | None, f: int, seed: int) -> tuple[str, float, float | None]:
    """The measure's name, its value and the slope, of real nodes in this process. The genesis is that of `init`."""
    import torch
    import uvloop

    from p2pnode.export.trained_model import load_from_home
    from p2pnode.node.runtime.build import build_node
    from p2pnode.sitedata.evaluation import measures
    from p2pnode.sitedata.evaluation.comparison import Scores

    torch.set_num_threads(1)
    with people.capture():
        data = data if privacy is None else _with_public_schema(data)
        draft = draft_network(choose(privacy=privacy, seed=seed), f, data, sites=len(data.table or ()))
    settings = {"device": "cpu", "threads": 1, "compare": False}

    async def run(homes: Sequence[Home]) -> None:
        await asyncio.gather(*[build_node(home, NO_LOG).run() for home in homes])

    with temporary_homes(draft.values, [settings | site for site in draft.plan.sites]) as homes:
        uvloop.run(run(homes))
        trainers: list[Any] = [load_from_home(home).trainer for home in homes]
        parts = [trainer.task.score(trainer.module) for trainer in trainers]
    outputs, truth = (np.concatenate([getattr(part, name) for part in parts]) for name in ("outputs", "truth"))
    name, estimate = next(iter(Scores.of_outputs(outputs, truth, None).estimates.items()))
    return name, estimate.value, measures.calibration(outputs, truth, trainers[0].task.classes, None).slope


def _rows(budgets: Sequence[float | None], runs: Sequence[Sequence[tuple[str, float, float | None]]]) -> Iterator[Row]:
    for at, budget in enumerate(budgets):
        lost = [split[0][1] - split[at][1] for split in runs]
        slopes = [slope for split in runs if (slope := split[at][2]) is not None]
        yield Row(
            "none" if budget is None else f"ε = {budget:g}",
            runs[0][0][0],
            mean(split[at][1] for split in runs),
            mean(lost) if at else None,
            stdev(lost) / len(lost) ** 0.5 if at and lost[1:] else None,
            mean(slopes) if slopes else None,
            min(slopes, default=None),
            max(slopes, default=None),
        )
