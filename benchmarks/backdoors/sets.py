"""Trains sets at five real nodes of which one attacks, and counts the triggers and the clean samples with an alarm."""

import sys
from collections.abc import Iterator
from dataclasses import dataclass, fields
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import torch
import typer
from safetensors.torch import load_file
from torch import Tensor

from benchmarks.app import AsJson, BenchFailed, app, report, tracked
from benchmarks.backdoors import images, questions
from benchmarks.overhead.loops import testnet
from benchmarks.quality.network import LOCAL_STEPS, for_scripts, warm_starts
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import SITES
from p2pnode.cli.options import names, one_of
from p2pnode.config.class_shares import EQUAL
from p2pnode.config.site.home import Home
from p2pnode.outputs.summary import AlarmsJson, SummaryJson
from p2pnode.testbed.attacks.registry import BACKDOORS, FALSE_ALARMS
from p2pnode.testbed.attacks.triggers import TARGET
from p2pnode.testbed.experiments.provenance import rule_for
from p2pnode.testbed.testnet.sets.alarms import Alarms
from p2pnode.testbed.testnet.sets.supervisor import set_of

SEEDS = (3, 4, 5)

WORD = "word"
"""This attack is a trigger word in Banking77. The others are built in, and run on Fashion-MNIST."""

ATTACKS = (*BACKDOORS, FALSE_ALARMS, WORD)

_ATTACKER = f"node{SITES - 1}"

_COMMON = f"--nodes {SITES} --f 1 --leave-one-out --local-steps {LOCAL_STEPS} --patience 60 --stall 240"
"""The nodes wait long for each other, so that the models do not depend on the machine's load."""


@dataclass(frozen=True, slots=True)
class Row:
    """The figures of one set. Shares are in percent.

    Args:
        accuracy: This is the main model's, on clean samples.
        success: The main model answers the target class for this share of the triggered samples of other classes. It is
            the model that the network would have without `--leave-one-out`.
        without_alarm: This share of them succeeds, and raises no alarm.
        without_attacker: This share of them fools the model without the attacker, too.
        name_attacker: This share of the alarms on successful triggers names the attacker.
        clean_alarms: This share of the clean samples raises an alarm.
        counted: This share of the updates counted in its round, without those of a site that is left out.
        times_main: All runs together took so many times as long as the main run.
    """

    attack: str
    alpha: float
    seed: int
    accuracy: float | None
    success: float | None
    without_alarm: float | None
    without_attacker: float | None
    name_attacker: float | None
    clean_alarms: float | None
    counted: float | None
    times_main: float | None


_FIGURES = [field.name for field in fields(Row)[3:]]


@app.command()
def backdoors(
    data_dir: Annotated[Path, typer.Option(help="Folder that holds fashion-mnist/ and banking77/, as for `quality`.")],
    attacks: Annotated[str, typer.Option(help=f"A list of attacks. {WORD} is a trigger word.")] = ",".join(ATTACKS),
    alpha: Annotated[
        list[float] | None, typer.Option(min=0.001, help="Of the Dirichlet split. Default: 0.5 and 0.1.")
    ] = None,
    seed: Annotated[
        list[int] | None, typer.Option(min=0, help="Of the split, the model and the batches. Default: 3, 4 and 5.")
    ] = None,
    class_shares: Annotated[
        str, typer.Option(help="Of `--balance` on Fashion-MNIST, whose classes are equally frequent; or agreed.")
    ] = EQUAL,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished set to this file, and skip the sets that it has.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """How often a backdoor succeeds without an alarm under --leave-one-out, and how many clean samples raise one.

    Each row is a set of six runs at five real nodes. Use a new file of results after the code has changed.
    """
    chosen, known = [one_of("attacks", name, ATTACKS) for name in names(attacks)], Results(results)
    torch.set_num_threads(1)

    def rows() -> Iterator[Row]:
        for split, attack, number in tracked([*product(alpha or (0.5, 0.1), chosen, seed or SEEDS)]):
            case = f"{attack}, alpha {split:g}, {class_shares}"
            runs = {figure: Run(case, number, figure, rule_for("consensus")) for figure in _FIGURES}
            if known.get(runs[_FIGURES[-1]]) is None:  # the last figure marks a finished set
                measured = measure(attack, data_dir.absolute(), split, number, class_shares)
                for figure in filter(measured.__contains__, _FIGURES):
                    known.add(runs[figure], Result(measured[figure]))
            found = map(known.get, runs.values())
            yield Row(attack, split, number, *(None if result is None else result.score for result in found))

    with warm_starts():
        report(rows(), as_json, "Sets of five sites with one attacker; shares in percent")


def measure(attack: str, data: Path, alpha: float, seed: int, class_shares: str) -> dict[str, float]:
    """Trains one set, and returns its figures by the names of `Row`.

    Raises:
        BenchFailed: The set is incomplete, or a model is not certified.
    """
    with TemporaryDirectory() as folder, for_scripts():
        out = Path(folder, "net")
        if attack == WORD:
            return _on_questions(out, data, alpha, seed)
        (link := Path(folder, "images")).symlink_to(data / "fashion-mnist")  # the options are split at spaces
        task = f"--task {images.__name__}:task --data-dir {link} --alpha {alpha} --evaluations 1"
        balance = f"--balance --class-shares {class_shares}"
        summary = _certified(testnet(out, f"{_COMMON} {task} {balance} --seed {seed} --attack {attack}", []))
        assert summary["accuracy_min"] is not None, "a run without an accuracy has failed"
        return figures(summary, summary["leave_one_out"]["alarms"], summary["accuracy_min"])


def _on_questions(out: Path, data: Path, alpha: float, seed: int) -> dict[str, float]:
    work, word = questions.workload(data, alpha, seed)
    script = [sys.executable, "-m", questions.__name__, str(data), str(alpha), str(seed)]
    summary = _certified(testnet(out, f"{_COMMON} --byzantine 0 --steps {work.steps // LOCAL_STEPS}", script))
    home, model, (clean, labels) = Home(out / "node0"), work.model().eval(), work.test

    @torch.no_grad()
    def logits(files: Home, samples: Tensor) -> Tensor:
        model.load_state_dict(load_file(files.model))
        scores: Tensor = model(samples)
        return scores

    alarms, runs = Alarms([_ATTACKER]), set_of(home).begun
    marked = questions.triggered(clean[labels != TARGET], word)
    for add, samples in ((alarms.add_clean, clean), (alarms.add_triggered, marked)):
        add(logits(home, samples), {site: logits(run.files, samples) for site, run in runs.items()})
    return figures(summary, alarms.summary(), float((logits(home, clean).argmax(1) == labels).float().mean()))


def _certified(summary: SummaryJson) -> SummaryJson:
    if summary["failures"] or not summary["leave_one_out"]["certified"]:
        raise BenchFailed(f"the set has failed: {'; '.join(summary['failures']) or 'a model is not certified'}")
    return summary


def figures(summary: SummaryJson, alarms: AlarmsJson, accuracy: float) -> dict[str, float]:
    """Returns the figures of a testnet's summary and of its alarms, by the names of `Row`."""
    runs = summary["leave_one_out"]["runs"]
    counts = [count for run in runs for count in run["aggregated"].values()]
    shares = {"accuracy": accuracy, "clean_alarms": alarms["clean"]}
    shares["counted"] = sum(counts) / (len(counts) * summary["steps"])
    if "success" in alarms:
        shares["success"], shares["without_alarm"] = alarms["success"], alarms["success_without_alarm"]
        assert alarms["success_without_attacker"] is not None, "there is one attacker"
        shares["without_attacker"] = alarms["success_without_attacker"]
        if caught := alarms["caught_by_site"]:
            shares["name_attacker"] = caught.get(_ATTACKER, 0) / sum(caught.values())
    times_main = sum(run["seconds"] for run in runs) / runs[0]["seconds"]
    return {name: 100 * share for name, share in shares.items()} | {"times_main": times_main}
