"""Describes the ways in which a script joins a network, so that each remedy uses words that its reader can follow.

A script either calls `attach`, or gives its trainer a callback, which calls `attach` itself. The user of a callback has
no with block, does not count steps, and cannot choose another module than the trainer's. So every remedy in this
package takes such words from the `EntryPoint` of its model.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class EntryPoint:
    """Holds the words that messages use for one way of joining a network: `attach`, or the callback of a trainer.

    Each attribute is a name or a whole remedy, without a full stop.

    Args:
        name: This function or class takes the options, such as `evaluate=`.
        start: The node starts with this call.
        end: The node runs until this block or call is over.
        network: The script reaches its `Network` by this expression.
        choose_model: This remedy is for a script that trains another model than the members exchange.
        hold_all: This remedy is for trained parameters that lie outside the model.
        one_optimizer: This remedy is for an optimizer that is not a `torch.optim.Optimizer`.
        count_steps: This remedy is for training of which no step was counted.
        train_on: This remedy is for training that ends before the network does.
        stop_in_time: This remedy is for training that goes on after the network has finished.
        stay_inside: This remedy is for training while the node does not run.
        group_ranks: This remedy is for a script that runs as several ranks without a process group.
        score: This remedy is for a site that has no score of the model.
        resume: This remedy is for a schedule or data that are behind the network.
    """

    name: str
    start: str
    end: str
    network: str
    choose_model: str
    hold_all: str
    one_optimizer: str
    count_steps: str
    train_on: str
    stop_in_time: str
    stay_inside: str
    group_ranks: str
    score: str
    resume: str


ATTACH = EntryPoint(
    name="attach",
    start="attach",
    end="the with block",
    network="network",
    choose_model="attach the model that trains. If a library makes it anew, keep it, as by skorch's partial_fit",
    hold_all="attach a module that holds all, such as an nn.ModuleDict",
    one_optimizer=(
        "give one torch.optim.Optimizer, of several the one that steps last; or give None, and call network.step() "
        "after each step"
    ),
    count_steps=(
        "if the loop calls no optimizer's step(), write attach(model, None), and network.step() after each step"
    ),
    train_on="train until network.finished",
    stop_in_time="break out of the loop when network.finished is true",
    stay_inside="train inside `with p2pnode.attach(…)`, and let errors and Ctrl-C leave that block",
    group_ranks="call torch.distributed.init_process_group before, and attach the DistributedDataParallel model",
    score='give attach(…, evaluate=function), where function(model) returns {"loss": …} on held-out data',
    resume="advance the schedule and the loader to network.global_step, also during the loop",
)

TRANSFORMERS = EntryPoint(
    name="P2PNodeCallback",
    start="trainer.train()",
    end="trainer.train()",
    network="callback.network",
    choose_model="give the trainer the model that trains",
    hold_all=(
        "before you create the trainer, make the module that holds them an attribute of one of the model's layers, "
        "as in `layer.head = loss.classifier`; or use a loss without parameters"
    ),
    one_optimizer="give the trainer a torch.optim.Optimizer",
    count_steps="change the weights only by the trainer's optimizer",
    train_on="give the trainer more steps or epochs",
    stop_in_time="give the trainer fewer steps or epochs",
    stay_inside="let errors and Ctrl-C end the training, and start it again",
    group_ranks="let the trainer use all ranks, or start the script without torchrun",
    score="give the trainer an eval_dataset",
    resume="resume the trainer from its latest checkpoint, and advance its schedule to callback.network.global_step",
)

LIGHTNING = replace(
    TRANSFORMERS,
    start="trainer.fit()",
    end="trainer.fit()",
    hold_all="in the __init__ of your LightningModule, assign them or their module to an attribute of self",
    one_optimizer="return a torch.optim.Optimizer from configure_optimizers",
    count_steps="with manual optimization, call step() on what self.optimizers() returns",
    score="give trainer.fit() validation data, and log val_loss in validation_step",
)
