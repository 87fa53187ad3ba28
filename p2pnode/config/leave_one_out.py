"""Derives the runs that each leave one site out from the genesis of their main run.

In such a run, the member that is *left out* votes and scores, and has no effect on the model. The main run and these n
runs together are a *set*. Every site, and anyone who verifies the models, computes the same n networks from the main
run's last genesis. So the members approve a set once, and no member can choose other settings for one of its runs.
"""

from p2pnode.config.genesis import Genesis, LeftOut


def without(genesis: Genesis, member: str, steps: int | None = None) -> Genesis:
    """Returns the genesis with which the run without this member begins.

    Args:
        genesis: the last genesis of the main run, or any genesis of another run of its set.
        steps: the number of rounds, if they are not `genesis.planned_steps`. A main run that was created without
            `leave_one_out`, and has stopped early, does not state how many it had planned.
    """
    main = genesis.network.hex() if genesis.left_out is None else genesis.left_out.main
    return genesis.model_copy(
        update={
            "leave_one_out": True,
            "left_out": LeftOut(member=member, main=main),
            "recipe": (genesis.left_out and genesis.left_out.recipe) or genesis.recipe,
            "training": genesis.training.model_copy(update={"steps": steps or genesis.planned_steps}),
            "previous": None,
        }
    )


def left_out_runs(genesis: Genesis) -> dict[str, Genesis]:
    """Returns the first genesis of each run that leaves a member out, by that member's name, in the order of running.

    `genesis` is as for `without`.
    """
    return {member.name: without(genesis, member.name) for member in genesis.members}


def later_runs(genesis: Genesis) -> list[Genesis]:
    """Returns the first genesis of each run that the members begin after this one, in the order of running."""
    if not genesis.leave_one_out:
        return []
    first = 0 if (place := genesis.left_out_index) is None else place + 1
    return list(left_out_runs(genesis).values())[first:]


def is_void(genesis: Genesis, step: int) -> bool:
    """Returns whether the members ignore a change of this network that they have decided for this step.

    A run without a member can only stop early, which changes nothing after its last step. Some members may have left
    by then, and the others could not certify the model again without them.
    """
    return genesis.left_out is not None and step >= genesis.training.steps


def allows_steps(main: Genesis, steps: int) -> bool:
    """Returns whether the runs that leave a member out of this main run may have so many rounds.

    They have as many as the main run. But where that has stopped early, the scores of all members have decided its
    length. The other runs then get the planned rounds, and stop by their own scores.
    """
    is_plan_unknown = main.may_stop_early and not main.leave_one_out
    return steps >= main.training.steps if is_plan_unknown else steps == main.planned_steps


def belongs_to(genesis: Genesis, main: Genesis) -> bool:
    """Returns whether this genesis begins a run that leaves one member out of this main run, and differs no further."""
    if genesis.left_out is None or main.left_out is not None:
        return False
    steps = genesis.training.steps
    return allows_steps(main, steps) and without(main, genesis.left_out.member, steps).network == genesis.network
