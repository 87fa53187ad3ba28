"""Finds the code of a node's task, and checks that its model is the network's.

A genesis names a task, but never the location of its code. The node's owner gives that: in `node.toml`, on the command
line, or through `p2pnode.fit`. So a genesis from others can only run built-in tasks and installed plug-ins.

The genesis also holds digests of the model's layout and initial weights. The weights are in `start.safetensors` beside
it, and replace those of the node's own code. Without that file, the code must draw the same weights from the seed.
The file lacks the frozen base, which the code loads by itself, and public weights if the creator said so.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis, ModelFingerprint, Training
from p2pnode.config.script_settings import require_read
from p2pnode.config.site.home import Home, member_index
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import absolute_reference, import_object, is_code_reference, user_code_errors
from p2pnode.node.task_code import is_name_of_script, needs_code
from p2pnode.sitedata.label_skew import with_balance
from p2pnode.sitedata.own_data import at_site, schema_of
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.storage.start_file import StartFile
from p2pnode.system.files import exists
from p2pnode.system.start_directory import located
from p2pnode.system.user_text import quoted
from p2pnode.training.minibatches import require_batch
from p2pnode.training.notices import seem_trained
from p2pnode.training.optimizers.common_epoch import CommonEpoch
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.model_settings import require_same_meaning
from p2pnode.training.parameters.normalisation import norm_layers, shares_statistics
from p2pnode.training.parameters.obstacles import require_repeated
from p2pnode.training.parameters.private_tensors import outside_digests, require_no_records
from p2pnode.training.parameters.read_constants import marks
from p2pnode.training.parameters.start_weights import Start, start_parts
from p2pnode.training.tasks import second_build
from p2pnode.training.tasks.registry import TaskDefaults
from p2pnode.training.tasks.task import Task, build, initial
from p2pnode.training.tasks.user_task import built_own, defaults_of, load_task, own, same_task, without_data
from p2pnode.training.trainer import Trainer
from p2pnode.training.trainer_class import trainer_class

if TYPE_CHECKING:
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums


@dataclass(frozen=True)
class TaskSpec:
    """The entries for a task in a genesis and in the members' homes.

    Args:
        defaults: its default training settings.
        source: location of its code, for `node.toml`; None for built-in tasks and plug-ins.
        model: the table `training.model` of the genesis.
        start: the initial weights, as a safetensors file.
        own_optimiser: whether it replaces SGD with the genesis' momentum and lr.
        personal: the part of the model that is not exchanged; None if all is.
        schema: what the task's data say of every site's, if its code has loaded them.
        balanced: whether a script corrects for skewed labels; None for a task, which the node can correct.
        planned: whether its default steps follow from those that a script plans.
        opponents: whether separate optimizers train parts of the model.
        scoring: defaults for `score_every`, `keep_best` and `stop_after`.
        splits: whether the nodes split one data set. Else each has its own.
        public_bytes: of the initial weights that come unchanged from pretrained files, beside a frozen base.
        running_statistics: whether a layer that is not personal has running statistics, as BatchNorm does.
        presumed: the frozen weights of a task that do not travel, although no pretrained file is known to hold them.
        sent: the frozen weights of a task that travel, if they are large.
        evaluates: False for a script that gives no function to score a model.
    """

    defaults: TaskDefaults
    source: str | None
    model: dict[str, Any]
    start: StartFile
    own_optimiser: bool = False
    personal: str | None = None
    schema: DataSchema | None = None
    balanced: bool | None = None
    planned: bool = False
    opponents: bool = False
    scoring: Mapping[str, int] = field(default_factory=dict)
    splits: bool = True
    public_bytes: int = 0
    running_statistics: bool = False
    presumed: tuple[str, ...] = ()
    sent: tuple[str, ...] = ()
    evaluates: bool = True


@user_code_errors()
def describe_task(
    text: str,
    data_dir: Path | None,
    seed: int,
    start: Path | None,
    *,
    public: bool = False,
    private: bool = False,
    near: Path | None = None,
) -> TaskSpec:
    """Describe a task for a new network, with given initial weights or those drawn from the seed.

    Args:
        text: a task of the catalogue, or `FILE.py:NAME` or `MODULE:NAME`.
        data_dir: the task's files, if its model needs any.
        seed: of the genesis.
        start: a safetensors file of weights.
        public: as in `start_parts`.
        private: whether the run has privacy. It then states no `marks`, since these may depend on the rows.
        near: where the initial weights will go.

    Raises:
        ConfigError: if the task does not exist, its code fails, or the weights do not fit its model.
    """
    cwd = located(".")  # The task's code may change the directory.
    chosen = without_data(text, data_dir)
    own_task = own(text) if is_code_reference(text) else None
    module = initial(chosen.factory, seed)
    travelling = set(weights.frozen(module))
    given = None if start is None else weights.Stored(start)
    # `fit` does not seed a module that was made on import, and may be given another one.
    if own_task is None or own_task.loss is not None or not isinstance(import_object(text), nn.Module):
        travelling = set() if given is None else travelling - weights.left_out(module, given)
    again = partial(second_build.digests, absolute_reference(text), data_dir, seed, cwd)
    if outside := outside_digests(module, chosen.personal):
        require_repeated(outside, again(frozen=False))
    base = frozen_base(module, partial(again, frozen=True), travelling, chosen.personal)
    if start is not None and given is not None:
        weights.load_weights(module, given, start, personal=chosen.personal)
    if own_task is not None and (loaded := _at_hand(text, data_dir)) is not None:
        for records in (loaded.train, loaded.test):
            require_no_records(weights.untied(module), records, base.names)
    defaults = defaults_of(text)
    data = None if own_task is None else own_task.train
    about = {"task": defaults.name, **base.metadata, **({} if private else marks(module, chosen.personal))}
    if own_task is None and start is None:
        about[weights.DRAWN] = str(seed)
    parts, public_bytes = start_parts(module, about, base.names, chosen.personal, public=public)
    return TaskSpec(
        defaults,
        absolute_reference(text) if own_task is not None and own_task.loss is not None else None,
        asdict(weights.fingerprint(module, chosen.personal)),
        StartFile.of(parts, near),
        own_optimiser=chosen.optimiser is not None,
        personal=chosen.personal,
        schema=None if data is None or callable(data) or chosen.personal else schema_of(data),
        splits=chosen.shared,
        public_bytes=public_bytes,
        presumed=tuple(base.presumed),
        sent=base.sent,
        running_statistics=shares_statistics(module, norm_layers(module).values(), chosen.personal),
    )


def samples_at_hand(text: str, data_dir: Path | None, sites: int) -> list[int]:
    """The training samples of all sites if they split the task's data, else of this one; none if they do not load."""
    if (task := _at_hand(text, data_dir)) is None:
        return []
    return [max(1, len(task.train) // sites)] * sites if task.shared else [len(task.train)]


def _at_hand(text: str, data_dir: Path | None) -> Task | None:
    try:
        with user_code_errors():
            return load_task(text, data_dir)
    except Exception:  # whatever the user's code raises: the data may be on the members' machines only
        return None


def resolve_task(home: Home, genesis: Genesis, config: NodeConfig, given: Task | None = None) -> Task:
    """The task that a node trains, with the network's initial weights.

    Args:
        home: may hold the initial weights.
        genesis: names the task and its model.
        config: may name the task's code.
        given: the owner's task, used instead of `config`.

    Raises:
        ConfigError: if the code is missing, or its model or initial weights differ from the genesis.
    """
    task = _configured_task(home, genesis, config) if given is None else given
    if not same_task(task.name, genesis.training.task):
        raise ConfigError(
            f"task = {task.name!r}: {home.genesis} is of {genesis.training.task!r}",
            remedy="use the code of that task, or a genesis of this one",
            code="task.other-than-genesis",
        )
    if genesis.training.model is None and not exists(home.start):
        return task

    def make() -> nn.Module:
        return load_start(home, genesis, task.model(genesis.seed), task.personal)

    checked = [make()]  # a pretrained model takes long to load, so the trainer gets this one
    return replace(task, factory=lambda: checked.pop() if checked else make())


def site_task(
    home: Home, genesis: Genesis, config: NodeConfig, given: Task | None = None, me: int | None = None
) -> SiteTask:
    """The task of `resolve_task`, or that of the home's table, on data that were checked against the genesis.

    Raises:
        ConfigError: as in `resolve_task`; or if the data do not fit.
    """
    if genesis.training.is_of_tables:
        from p2pnode.sitedata.tables.task import table_task  # Arrow takes memory that other nodes can spare

        if given is not None or config.task is not None:
            raise ConfigError(
                f"task: {home.genesis} is of tables, without code",
                remedy=f"p2pnode run {quoted(home.path)}",
                code="task.given-for-tables",
            )
        task = table_task(home, genesis, config)
        if task.continues:
            start = load_start(home, genesis, task.model(genesis.seed))
            task = replace(task, factory=lambda: deepcopy(start))
        return with_balance(task)
    if config.table is not None:
        raise ConfigError(
            f"table: {home.genesis} is not of tables",
            remedy="create it with --table or --schema",
            code="table.given-for-task",
        )
    me = member_index(home, genesis, config.name) if me is None else me
    return with_balance(at_site(resolve_task(home, genesis, config, given), home, genesis, config, me))


def start_replaces_trained(home: Home, module: nn.Module) -> bool:
    """Whether this is the home's first run, and its initial weights would replace ones that seem trained."""
    return exists(home.start) and not exists(home.checkpoint) and seem_trained(module, Start(home))


def load_start(home: Home, genesis: Genesis, module: nn.Module, personal: str | None = None) -> nn.Module:
    """Give a module the network's initial weights, and return it. Its personal layers keep their values.

    Raises:
        ConfigError: if its layout, its meaning, its frozen base or the initial weights differ from the genesis.
    """
    model, wrapped, own = genesis.training.model, False, genesis.training.personal and personal
    if model is not None:
        described = partial(weights.without_values, module, personal, alike=own is None)
        if wrapped := described().layout != model.layout:
            _refuse_other_dtype(module, described, model)
            _refuse_other_order(module, described, model, home)
        _require_layout(described(wrapped=wrapped), model, home)
    (start := Start(home)).load(module, own, checked=model is None)
    if model is not None and weights.start_digest(module, own, wrapped=wrapped) != model.start:
        start.load(module, own)  # it may know the cause
        raise ConfigError(
            "model: it begins with other weights than the genesis",
            remedy=f"copy {home.start.name} from the creator of the genesis to {home.start}",
            code="model.other-initial-weights",
        )
    return module


def build_trainer(
    home: Home,
    genesis: Genesis,
    config: NodeConfig,
    me: int,
    given: Task | None = None,
    private: Callable[[int, int], PrivateSums | None] | None = None,
) -> Trainer:
    """Create the trainer of a node.

    Args:
        home, genesis, config, given: as in `resolve_task`.
        me: the member's index.
        private: (samples in a batch, samples of the node) → draws for a private run, None for any other. Without it,
            the trainer of a private run only evaluates.

    Raises:
        ConfigError: as in `resolve_task`; or if the device is missing, or there is too little data.
        TrainingError: if the model cannot be flattened into one vector.
    """
    task = given if isinstance(given, SiteTask) else site_task(home, genesis, config, given, me)
    training, indices = _own_training(genesis, config, task), task.rows
    padded = training.pad_batch and (config.local_batch or genesis.training.local_batch)
    peers = {member.name for member in genesis.members} - {genesis.members[me].name, genesis.left_out_name}
    trainer = trainer_class(genesis.resolved_recipe)(
        task,
        indices,
        genesis.seed,
        me,
        training,
        genesis.resolved_recipe,
        config.device,
        home=home.path,
        autocast=config.autocast,
        micro_batches=config.micro_batches,
        private=private(padded or training.local_batch, task.units(indices)) if private else None,
        common_epoch=CommonEpoch(peers, genesis.f) if training.common_epoch and peers else None,
    )
    if trainer.own_epoch and peers and not (training.common_epoch or task.shared):
        from p2pnode.training.optimizers.schedules import IN_STEPS

        trainer.notices.add(
            "optimizer: the sites of this network do not state their sizes, so a schedule by epochs runs faster at a "
            f"smaller site. {IN_STEPS}"
        )
    if (
        config.local_batch is None
        and training.local_batch < genesis.training.local_batch
        and not _may_be_small(genesis, task)
    ):
        trainer.notices.add(
            f"local_batch: since its change, the network takes {genesis.training.local_batch} samples, and this node "
            f"has {len(indices)}. It takes them all. Remedy: none, or set local_batch in its node.toml"
        )
    return trainer


def require_trainable(genesis: Genesis, config: NodeConfig, task: SiteTask) -> SiteTask:
    """The task, if its number of samples suits the network. Raises the `ConfigError` that its trainer would."""
    require_read(genesis.training.setting)
    training = _own_training(genesis, config, task)
    require_batch(training, len(task.rows))
    if training.delta is not None:
        from p2pnode.training.differential_privacy.private_gradients import require_small_delta

        require_small_delta(training, len(task.rows))
    return task


def _own_training(genesis: Genesis, config: NodeConfig, task: SiteTask) -> Training:
    batch = config.local_batch or genesis.training.local_batch
    # A node must not refuse a change that the members have decided, as it could not go back.
    if _may_be_small(genesis, task) or (genesis.previous is not None and config.local_batch is None):
        batch = min(batch, task.units(task.rows))
    return genesis.training.model_copy(update={"local_batch": batch})


def _may_be_small(genesis: Genesis, task: SiteTask) -> bool:
    """Whether the network expects sites with less than a batch. Such a site takes all its rows."""
    return bool(task.is_table or genesis.training.pad_batch)


def _configured_task(home: Home, genesis: Genesis, config: NodeConfig) -> Task:
    data_dir = located(config.data_dir) if config.data_dir else None
    if config.task is not None:
        return built_own(config.task, data_dir)
    name = genesis.training.task
    if needs_code(genesis, config) and is_name_of_script(name):
        raise ConfigError(
            f"{home.genesis}: a script trains this network's model, and this command lacks the model's code",
            remedy=f"start the node by `p2pnode run {quoted(home.path)} -- python SCRIPT`. To use the model without "
            "the script, add --task FILE.py:NAME, where NAME is a p2pnode.task(model, data, loss). For `export`, NAME "
            "may be the model alone",
            code="task.code-not-given",
        )
    if needs_code(genesis, config):
        raise ConfigError(
            f"task = {name!r}: {home.genesis} names a task that is not built in, and this home lacks its code",
            remedy=f'add --task FILE.py:NAME, or task = "FILE.py:NAME" to {home.config}, where NAME is a '
            "p2pnode.task(model, data, loss); or run the node by p2pnode.fit, or by your script with P2PNODE_HOME"
            + f", as `p2pnode run {quoted(home.path)} -- python SCRIPT` does for each run"
            * genesis.leave_one_out,
            code="task.code-not-given",
        )
    return build(name, data_dir)


def _refuse_other_dtype(
    module: nn.Module, described: Callable[..., weights.Fingerprint], model: ModelFingerprint
) -> None:
    """Name the dtypes of the trainable parameters, if they are all that differs."""
    for dtype in (torch.float32, torch.bfloat16, torch.float16, torch.float64):
        if described(trained_as=dtype).layout == model.layout:
            own = " and ".join(sorted({str(each.dtype) for each in nn.Module.parameters(module) if each.requires_grad}))
            raise ConfigError(
                f"model: it is another than the genesis': its trained weights are {own} here, and {dtype} there",
                remedy="load them in the same dtype at all sites. Under mixed precision, the FSDP of Trainer and "
                "accelerate casts them to float32, so create the network with float32 if any site uses that",
                code="model.other-dtype",
            )


def _refuse_other_order(
    module: nn.Module, described: Callable[..., weights.Fingerprint], model: ModelFingerprint, home: Home
) -> None:
    """Names the first weight that is out of place, if the genesis confirms that only the order of weights differs."""
    names = weights.layout_names(module)
    order = Start(home).in_founders_order(names)
    if order and described(order=order).layout == model.layout:
        here, there = next(pair for pair in zip(names, order, strict=True) if pair[0] != pair[1])
        raise ConfigError(
            f"model: it has the layers of the genesis in another order: {here} comes before {there} here, and after "
            "it there",
            remedy="create the layers in the founder's order. If their names come from a set or a folder, sort them "
            "at all sites, and create the network anew",
            code="model.other-layout",
        )


def _require_layout(own_model: weights.Fingerprint, model: ModelFingerprint, home: Home) -> None:
    if own_model.layout != model.layout:
        sizes = f"{own_model.parameters:,} parameters are exchanged, in {home.genesis} {model.parameters:,}"
        unknown = "names, shapes or dtypes of its weights differ, or their order"
        what = sizes if own_model.parameters != model.parameters else unknown
        raise ConfigError(
            f"model: it is another than the genesis': {what}",
            remedy="use the code of the genesis' creator, with the same personal=, or create a genesis for this model",
            code="model.other-layout",
        )
    require_same_meaning(own_model.meaning, model.meaning)
