"""Commands for data taggants: `taggants sign`, `taggants audit`."""

from pathlib import Path
from typing import Annotated, Literal

import typer
from rich.progress import Progress

from p2pnode.cli.console import people, print_notes, print_result
from p2pnode.cli.options import AsJson, DataDir
from p2pnode.cli.rendering import results
from p2pnode.training.tasks.registry import TASKS

commands = typer.Typer()
taggants = typer.Typer(help="Sign a data set, and find out which models were trained on it.", no_args_is_help=True)
commands.add_typer(taggants, name="taggants")


@taggants.command()
def sign(
    data: Annotated[
        str, typer.Argument(help=f"Task whose training data to sign: {', '.join(TASKS)}; or your FILE.py:NAME.")
    ],
    out: Annotated[Path, typer.Option(help="Safetensors file to write, with the signed features and their labels.")],
    keys: Annotated[Path, typer.Option(help="File to write the secret keys to.")],
    budget: Annotated[
        float, typer.Option(help="Most that a feature changes, as a part of its range; 0.0627 is 16/255.")
    ] = 0.0627,
    share: Annotated[float, typer.Option(help="Part of each class that is signed.")] = 0.03,
    method: Annotated[
        Literal["pattern", "matching"] | None,
        typer.Option(
            help="Add a fixed pattern, or match gradients. Default: matching for colour images, else pattern."
        ),
    ] = None,
    data_dir: DataDir = None,
    as_json: AsJson = False,
) -> None:
    """Sign a data set, so that an audit recognises models that were trained on it.

    Publish the printed commitment before anybody trains. It proves later that you did not choose the keys to fit a
    model.

    Example:

      p2pnode taggants sign cifar10 --data-dir data/cifar10 \\
        --out signed.safetensors --keys secret.safetensors
    """
    from p2pnode.taggants.signing import sign_task

    with Progress(console=people, transient=True, disable=not people.is_terminal) as progress:
        bar = progress.add_task("signing", total=1)
        result = sign_task(
            data, data_dir, out, keys, budget, share, method, lambda done: progress.update(bar, completed=done)
        )
    if result["note"]:
        print_notes(result["note"])
    print_result(result, results.signed_data, as_json=as_json)


@taggants.command()
def audit(
    model: Annotated[
        list[str],
        typer.Argument(help="Homes, safetensors files, or your functions (features) → classes, as FILE.py:NAME."),
    ],
    keys: Annotated[Path, typer.Option(help="The secret keys of the signed data.")],
    task: Annotated[
        str | None, typer.Option(help="The model's task, or your FILE.py:NAME; default: as in the home or file.")
    ] = None,
    data_dir: DataDir = None,
    as_json: AsJson = False,
) -> None:
    """Find out whether models were trained on signed data, from their answers alone.

    Examples:

      p2pnode taggants audit model.safetensors --keys secret.safetensors

      p2pnode taggants audit service.py:classify --keys secret.safetensors
    """
    from p2pnode.taggants.suspects import audit_models

    print_result(audit_models(model, keys, task, data_dir), results.audits, as_json=as_json)
