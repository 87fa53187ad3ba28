"""Finds masked runs whose first sum may differ from that of an earlier run by one site's update.

Fresh masks do not hide a repetition, and neither does another seed: a small site takes all its rows in each batch,
and the proposer chooses the batch. So a run counts as a repetition unless its first model is known to differ.
"""

from collections.abc import Collection, Iterator
from functools import partial

from p2pnode.config.genesis import Genesis
from p2pnode.findings import Finding
from p2pnode.storage.homes.runs import Run, Runs


def repetitions(runs: Runs, genesis: Genesis, used: Collection[bytes]) -> Iterator[Finding]:
    """A note if the first round is still to come, and may repeat that of another run.

    Args:
        used: the networks in which the home has signed steps.
    """
    if genesis.first_step > 0 or genesis.network in used:
        return
    others = (run for run in runs.all if not run.entry.is_of(genesis) and _has_sent(run, used))
    if run := next((run for run in reversed([*others]) if may_repeat(run.genesis, genesis)), None):
        yield Finding(
            "masks.same-start",
            "note",
            f"this run may begin with the model of run {run.number}. If a site is missing from one of their first "
            "sums, the difference shows its update, whatever the seed. Only --privacy, from a home's first run on, "
            "bounds this",
            "keep the sites of that run and start them together, or begin with its trained model by "
            "`p2pnode next propose --continue`",
        )


def later_round(number: int) -> Finding:
    """The note for a run that begins with the model of a later round of the run with this number."""
    return Finding(
        "masks.same-start",
        "note",
        f"run {number} may have trained on from this model, as after its best round. If a site is missing from that "
        "sum or from this run's first, the difference shows its update, whatever the seed",
        "keep the sites of that run, and start them together",
    )


def has_only_masks(genesis: Genesis) -> bool:
    """Whether masks hide the updates, and no noise does."""
    return genesis.recipe.secure_aggregation and genesis.training.privacy is None


def may_repeat(earlier: Genesis | None, genesis: Genesis) -> bool:
    """Whether only masks hide the updates of this run, and it may begin like the earlier one, which may be unknown."""
    if not has_only_masks(genesis):
        return False
    if earlier is None or earlier.seed == genesis.seed:  # the weights that two models have in common may be equal
        return True
    one, other = earlier.training, genesis.training
    if one.model is None and other.model is None:  # all untrained models of tables predict the same
        return one.task == other.task
    starts = _start(earlier), _start(genesis)
    return one.task == other.task if None in starts else starts[0] == starts[1]


def _start(genesis: Genesis) -> str | None:
    """The digest of the initial weights; None if only the task's code can tell."""
    training = genesis.training
    if training.model is not None:
        return training.model.start
    if training.data is None or not training.is_of_tables:
        return None
    # With `keep_best`, the untrained model may be the certified one, with which the next run continues.
    from p2pnode.sitedata.tables.task import table_module  # it loads torch
    from p2pnode.training.parameters import weights
    from p2pnode.training.tasks import task

    return weights.fingerprint(task.initial(partial(table_module, training.data), genesis.seed)).start


def _has_sent(run: Run, used: Collection[bytes]) -> bool:
    if (genesis := run.genesis) is not None:
        return genesis.network in used or genesis.first_network in used
    return run.entry.network is None or bytes.fromhex(run.entry.network) in used
