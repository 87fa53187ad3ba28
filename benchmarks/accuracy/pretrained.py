"""What sites with different data gain by fine-tuning a pretrained model together: `examples/banking77.py`."""

import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.overhead.loops import testnet
from benchmarks.quality.network import UNWEIGHTED
from p2pnode.cli.options import names, one_of
from p2pnode.extensions.user_code import import_object
from p2pnode.training.datasets.partition import partition

EXAMPLE = Path(__file__).parents[2] / "examples" / "banking77.py"
SITES, HONEST, ALPHA = 5, 4, 0.5

NETWORKS = {"undefended": "--rule mean", "unweighted": UNWEIGHTED, "consensus": ""}
RUNS = ("alone", "pooled", *NETWORKS)


@dataclass(frozen=True)
class Row:
    """`attacked_rounds` had the Byzantine site's update among those that the rule got."""

    run: str
    seed: int
    accuracy: float | None
    loss: float | None
    attacked_rounds: int | None = None


@app.command()
def pretrained(
    data_dir: Annotated[Path, typer.Option(help="Folder of Banking77.")],
    runs: Annotated[str, typer.Option(help="A list of runs.")] = ",".join(RUNS),
    script: Annotated[str, typer.Option(help="Further arguments of the example, for all runs.")] = "",
    network: Annotated[str, typer.Option(help="Further options of the testnets.")] = "",
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Of the split of the data. Default: 0.")] = None,
    calm: Annotated[bool, typer.Option(help="All five sites are honest.")] = False,
    as_json: AsJson = False,
) -> None:
    """MiniLM at five sites, one with sign-flip: a site alone, the honest sites' data pooled, and three networks.

    All take as many optimizer steps. The pool's batch is as large as those of the honest sites together.
    """
    chosen, arguments = [one_of("runs", run, RUNS) for run in names(runs)], [str(data_dir), *script.split()]

    def rows() -> Iterator[Row]:
        honest = SITES if calm else HONEST
        for split, run in tracked([*product(seed or [0], chosen)]):
            if run in NETWORKS:
                yield _together(run, split, honest, network, arguments)
            else:
                yield _central(run, split, honest, arguments)

    report(rows(), as_json, "all-MiniLM-L6-v2 on Banking77")


def _central(run: str, seed: int, honest: int, arguments: list[str]) -> Row:
    sites = range(honest if run == "pooled" else 1)
    options = import_object(f"{EXAMPLE}:parser").parse_args(arguments)
    options.batch *= len(sites)
    trainer = import_object(f"{EXAMPLE}:make_trainer")(options)
    data = trainer.train_dataset
    labels = torch.tensor([sample["labels"] for sample in data])
    trainer.train_dataset = [data[i] for site in sites for i in partition(labels, site, SITES, seed, ALPHA)]
    with redirect_stdout(sys.stderr):
        trainer.train()
        seen = trainer.evaluate()
    return Row(run, seed, seen["eval_accuracy"], seen["eval_loss"])


def _together(run: str, seed: int, honest: int, options: str, arguments: list[str]) -> Row:
    sites = f"--nodes {SITES} --f 1 --byzantine {SITES - honest} --alpha {ALPHA} --seed {seed} --patience 60"
    sites += " --attack sign-flip" * (honest < SITES and "--attack" not in options)
    with TemporaryDirectory() as folder:
        summary = testnet(
            Path(folder), f"{sites} {NETWORKS[run]} {options}", [sys.executable, str(EXAMPLE), *arguments]
        )
    attacked = summary["attackers"][0]["aggregated"] if honest < SITES else None
    return Row(run, seed, summary["accuracy_min"], summary["honest"][0]["loss"], attacked)
