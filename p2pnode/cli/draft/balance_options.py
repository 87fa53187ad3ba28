"""The options that correct the sites' training for their skew of labels."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.console import print_status
from p2pnode.config import class_shares
from p2pnode.errors import ConfigError

if TYPE_CHECKING:
    from p2pnode.cli.draft.data_options import DataPlan
    from p2pnode.cli.draft.genesis_options import Learning
    from p2pnode.node.runtime.task_setup import TaskSpec

_SKEWED_ALPHA = 0.5

Balance = Annotated[
    bool, typer.Option(help="Each site corrects its draws and its loss for its skew of labels, so attacks cost less.")
]
ClassShares = Annotated[
    str | None,
    typer.Option(
        help="True shares of the classes for --balance, such as 0.98,0.02, or equal; then no site sends its counts. "
        "Default: agreed in consensus, else those of the data at hand."
    ),
]


def balance_values(
    learning: "Learning", spec: "TaskSpec | None", data: "DataPlan", *, consensus: bool
) -> dict[str, Any]:
    """The entries of the genesis' table `training`.

    Raises:
        ConfigError: if the task is known to have no classes, or another number of them; or if a script cannot follow.
    """
    shares = class_shares.parse(learning.class_shares)
    of_script = None if spec is None else spec.balanced
    if learning.balance and of_script is False:
        raise ConfigError(f"--balance: {class_shares.IN_THE_SCRIPT}")
    if not (learning.balance or of_script):
        if learning.alpha is not None and learning.alpha <= _SKEWED_ALPHA and learning.privacy is None:
            option = "--balance" if of_script is None else "p2pnode.balance(labels) in the script"
            print_status("[yellow]note[/]", f"the nodes' labels are skewed. With {option}, an attacker costs less")
        return {"class_shares": shares}  # the genesis refuses them
    target = None if data.schema is None else data.schema.target
    if learning.task == "regression" or (target is not None and not target.classes):
        raise ConfigError("--balance: the target is a number, not a class. Remedy: leave the option out")
    classes = () if data.schema is None else data.schema.classes if target is None else target.classes
    if isinstance(shares, tuple) and classes and len(shares) != len(classes):
        raise ConfigError(
            f"--class-shares: {len(shares)} numbers for {len(classes)} classes. Remedy: give one for each, in the "
            "order of the schema"
        )
    if shares is None and consensus:
        shares = class_shares.AGREED
        print_status("[bold]shared[/]", "each site's number of samples of each class, unless you give --class-shares")
    elif shares is None and data.class_counts and learning.privacy is None:
        counts = [count or 0.5 for count in data.class_counts]
        shares = tuple(float(f"{count / sum(counts):.2g}") for count in counts)
        print_status("[bold]shared[/]", f"the shares of the classes in these tables: {', '.join(map(str, shares))}")
    return {"balance": True, "class_shares": shares}
