"""Commands for trained models: `export`, `verify-model`, `evaluate`."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli import tables
from p2pnode.cli.console import print_result
from p2pnode.cli.inspect.runs import EndStep, RunNumber, chosen_run, refuse_choice
from p2pnode.cli.options import AsJson, DataDir, HomeFolder, UserCode
from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.errors import ConfigError

commands = typer.Typer()


@commands.command()
def export(
    home: HomeFolder,
    out: Annotated[str, typer.Argument(help="Safetensors file to write, or FOLDER/ for from_pretrained.")],
    task: UserCode = None,
    compact: Annotated[
        bool, typer.Option("--compact", help="Leave out a frozen base, and copies of tied weights.")
    ] = False,
    as_json: AsJson = False,
    run: RunNumber = None,
    step: EndStep = None,
) -> None:
    """Export a node's model to a safetensors file, or to a Hugging Face folder.

    Examples:

      p2pnode export a model.safetensors

      p2pnode export a adapter/

      p2pnode export a first.safetensors --run 1
    """
    from p2pnode.export.trained_model import export_from_home

    folder = out.endswith("/") or Path(out).is_dir()
    result = export_from_home(chosen_run(home, run, step), Path(out), task, folder=folder, compact=compact)
    text = f"weights  {out}: {result['task']} after {result['step']} steps"
    if "best_round" in result:
        text = f"weights  {out}: {result['task']} of round {result['best_round']}, the best of {result['step']}"
    if "without" in result:
        text += f"\nwithout  {result['without']}: load it with strict=False"
    if "certificate" in result:
        text += f"\nsigned   {result['certificate']}: keep it beside the weights" + _uncovered(result["uncovered"])
    if "uncertified" in result:
        text += f"\nunsigned {result['uncertified']}"
    print_result(result, lambda _: text, as_json=as_json)


@commands.command()
def verify_model(
    file: Annotated[Path, typer.Argument(help="A safetensors file or a folder from `export`.")],
    genesis: Annotated[
        Path,
        typer.Option(help="The network's newest genesis. An earlier one also trusts keys that were replaced since."),
    ],
    certificate: Annotated[
        Path | None, typer.Option(help="Any member's; default: the one that `export` wrote.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Check offline that a quorum of the members signed a model.

    Examples:

      p2pnode verify-model model.safetensors --genesis genesis.json
    """
    from p2pnode.node.rounds.certified.certificate import verify_model as verify

    found = verify(file, Genesis.load(genesis), certificate)
    text = (
        f"valid    {file}: {found.task} after {found.step} steps of network {found.network[:8]}\n"
        f"signed   by {len(found.signers)} of {found.members} members: {', '.join(found.signers)}"
    )
    if found.part:
        text += f"\npart     only the submodule {found.part} of the signed model"
    if found.adapter:
        text += "\nadapter  its base model is not checked; an export to a file covers that, too"
    if found.absent:
        more = f" and {len(found.absent) - 3} more (see --json)" if found.absent[3:] else ""
        source = "the base model" if found.adapter else "tied weights"
        text += f"\nwithout  {', '.join(found.absent[:3])}{more}: signed, but the loader must take them from {source}"
    if found.unsigned_files:
        text += f"\nunsigned {', '.join(found.unsigned_files)}: check these as you would the model's code"
    trusted = f"\nkeys     those of {genesis}; if any was replaced since, check again with the newest genesis"
    print_result(asdict(found), lambda _: text + _uncovered(found.uncovered) + trusted, as_json=as_json)


def _uncovered(names: list[str]) -> str:
    return f"\nunsigned {', '.join(names)}: each site has its own" if names else ""


@commands.command()
def evaluate(
    what: Annotated[Path, typer.Argument(help="A node's home, or a safetensors file.")],
    task: Annotated[
        str | None, typer.Option(help="The model's task, or your FILE.py:NAME; default: as in the home or file.")
    ] = None,
    data_dir: DataDir = None,
    device: Annotated[str, typer.Option(help="Device: cpu, cuda, cuda:INDEX or auto.")] = "auto",
    as_json: AsJson = False,
    run: RunNumber = None,
    step: EndStep = None,
) -> None:
    """Measure the accuracy and loss of a model on its task's test data.

    Examples:

      p2pnode evaluate a

      p2pnode evaluate model.safetensors --task train.py:task
    """
    from p2pnode.export.trained_model import load_from_file, load_from_home

    if what.is_dir():
        if data_dir is not None:
            raise ConfigError(
                f"--data-dir: already set in {Home(what).config}. Remedy: leave it out, or change it there"
            )
        model = load_from_home(chosen_run(what, run, step), task)
    else:
        refuse_choice(what, run, step)
        model = load_from_file(what, task, data_dir, device)
    print_result(model.measured(), tables.evaluation, as_json=as_json)
