"""The attack `ascent`: the node learns the task from all samples that it can read, and pulls in the opposite direction.

Most attacks on vectors oppose the honest mean, of which much is noise and the sites' differences. This one knows in
which direction the loss rises, so all that a rule lets pass of it does harm. If the nodes share one data set, it reads
the samples of all. That stands for an attacker that knows the sites' data.
"""

from dataclasses import replace

import torch
from torch import Tensor

from p2pnode.testbed.attacks.line_search import longest_own
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.training.tasks.task import Task


def on_all_samples(task: Task, *, with_sgd: bool) -> Task:
    """Returns the task as the attacker trains it. `with_sgd` replaces the task's optimizer by the node's own SGD.

    Adam spreads a step evenly over the weights. SGD puts it into the few to which the loss is most sensitive, which
    does more harm under a rule that limits only the length of an update.
    """
    rows = torch.arange(len(task.train), device="cpu") if task.shared else None
    return replace(task, draws_from=rows, may_balance=False, optimiser=None if with_sgd else task.optimiser)


def longest_opposite(context: AttackContext) -> Tensor:
    """Returns the opposite of the node's own move, at the length that takes the aggregate the farthest that way.

    The first of the `honest` vectors is the node's own. While the model before the step is unknown, it sends that one.
    """
    assert context.own is not None
    if context.are_models and context.centre is None:
        return context.own.clone()
    opposite = context.own - 2 * context.move_to(context.own)
    return longest_own(replace(context, own=opposite, honest=torch.cat([opposite[None], context.honest[1:]])))
