"""Trains a user's own model with the peers of a home: `p2pnode.fit`.

The model, data and loss are used unchanged. Training starts from the weights in the genesis, not from the model's own.
"""

import asyncio
import gc
import logging
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch
import uvloop
from torch import nn

from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import EXIT_GOOD, ConfigError
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.loop import environment
from p2pnode.loop.host_output import decoupled_output
from p2pnode.loop.left_out import (
    end_script_if_left_out,
    end_script_if_repeated,
    require_started_by_command,
    unattended_runs,
)
from p2pnode.monitoring.levels import Console
from p2pnode.monitoring.log import finding_of, open_log
from p2pnode.monitoring.run_warnings import CONCLUSIONS
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.node.endings.attempt import Attempt
from p2pnode.node.final_weights.saving import save_final
from p2pnode.node.runtime.build import build_node, open_run
from p2pnode.node.runtime.status import Result
from p2pnode.node.runtime.stop_signals import StopSignals
from p2pnode.node.runtime.task_setup import load_start, start_replaces_trained
from p2pnode.node.runtime.worker import OnStep
from p2pnode.sitedata.site import scaler_of
from p2pnode.sitedata.statistics import Scaler
from p2pnode.system.start_directory import located
from p2pnode.training import notices
from p2pnode.training.devices import is_gpu, occupied_gpus, wait_for
from p2pnode.training.evaluation.metrics import Metric
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.parameters.flat_model import unflatten
from p2pnode.training.parameters.methods import invoke
from p2pnode.training.parameters.normalisation import set_modes
from p2pnode.training.parameters.personal import Personal
from p2pnode.training.parameters.start_weights import Start
from p2pnode.training.tasks.user_task import either_spelling, make_task, unwrapped
from p2pnode.training.trainer import Trainer


@dataclass(frozen=True, eq=False)
class Fitted:
    """The result of a fit.

    Args:
        model: the given module, with this node's final weights, on its original device. They equal the peers' only
            with `consensus` or `--certify`.
        finished: whether the network finished; else the same call continues the training.
        accuracy, loss: of the final model on the whole test data; None if not finished, or not finite.
        evidence: proofs of equivocation, for `p2pnode verify-evidence`.
        result: an object with the keys of `result.json` as attributes; None if not finished.
        scaler: the common statistics, if the network has any. Predict by `model(scaler(features))`.
    """

    model: nn.Module
    finished: bool
    accuracy: float | None
    loss: float | None
    evidence: tuple[Path, ...]
    result: Result | None
    scaler: Scaler | None = None


def fit(
    model: nn.Module,
    data: object,
    loss: BatchLoss,
    home: str | Path,
    *,
    test: object = None,
    metric: Metric | None = None,
    shared: bool = False,
    optimizer: MakeOptimiser | None = None,
    optimiser: MakeOptimiser | None = None,
    personal: Personal = None,
    on_step: OnStep | None = None,
    console: Console = "none",
) -> Fitted:
    """Train a model with the peers of a home until the network finishes.

    Ctrl-C (SIGINT) and SIGTERM stop the node cleanly: it saves its model and the function returns. If your code hangs,
    SIGTERM ends the process instead, with exit code 143.

    Args:
        model: a module that is neither lazy nor sharded.
        data: the node's own training data: a `DataLoader`, a data set with a length, or a pair of tensors or arrays.
        loss: (outputs, labels) → the mean loss over the batch, a differentiable scalar. If a batch is a mapping, the
            model takes it as keyword arguments, and the loss gets it as labels.
        home: the node's folder, from `p2pnode init` or `keygen`.
        test: test data, in the same forms. None: the training data.
        metric: (outputs, labels) of all test data → the quality, a number; higher is better, unless its attribute
            `higher_is_better` is False. None: the accuracy, if the loss calls one of torch's for classes. Also an
            object with update, compute and reset, or a dict of several.
        shared: whether all nodes have these same data, and train on a part each.
        optimizer: module → a `torch.optim.Optimizer` for the local steps, or a pair of one and its `lr_scheduler`,
            which advances with each step, or by epoch on plateaus. None: SGD with the genesis' momentum and lr.
            Lightning's forms work, too, and count epochs.
        optimiser: another spelling of `optimizer`.
        personal: the name of a layer, such as "head", or a list of names. Each site trains these for itself.
        on_step: called after every step; training waits for it. `Step.stop` stops early; an exception ends the fit.
        console: log format on the terminal: "none", "people" or "json".

    Raises:
        ConfigError: if the home is invalid, or the model differs from the genesis.
        UserCodeError: if user code (model, data, loss, metric or `on_step`) raised StopIteration, SystemExit or their
            like. Most other exceptions are passed on.
        RunFailed: if the node lost most of its steps. Skipped ones do not count if the model is certified.
        P2PNodeError: if the node failed.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        raise ConfigError(
            "fit: this thread already runs an event loop, as notebooks do",
            remedy="await p2pnode.fit_async(…)",
            code="fit.event-loop-running",
        )
    optimiser = either_spelling(optimizer, optimiser)
    options = {"test": test, "metric": metric, "shared": shared, "optimiser": optimiser, "personal": personal}
    in_main = threading.current_thread() is threading.main_thread()  # only the main thread receives signals
    unused = list(notices.of_signals()) if in_main else []
    with ExitStack() as settings:
        settings.callback(_restore_threads, torch.get_num_threads())
        settings.enter_context(decoupled_output(console))
        signals = settings.enter_context(StopSignals()) if in_main else None
        return uvloop.run(_fit(model, data, loss, located(home), options, on_step, console, signals, unused))


async def fit_async(
    model: nn.Module,
    data: object,
    loss: BatchLoss,
    home: str | Path,
    *,
    test: object = None,
    metric: Metric | None = None,
    shared: bool = False,
    optimizer: MakeOptimiser | None = None,
    optimiser: MakeOptimiser | None = None,
    personal: Personal = None,
    on_step: OnStep | None = None,
    console: Console = "none",
) -> Fitted:
    """Train a model with the peers of a home, in the running event loop; see `fit`.

    Signals are left to the caller. Cancelling the task stops the node cleanly.
    """
    optimiser = either_spelling(optimizer, optimiser)
    options = {"test": test, "metric": metric, "shared": shared, "optimiser": optimiser, "personal": personal}
    with decoupled_output(console):
        return await _fit(model, data, loss, located(home), options, on_step, console, None)


async def _fit(
    model: nn.Module,
    data: object,
    loss: BatchLoss,
    folder: Path,
    options: Mapping[str, Any],
    on_step: OnStep | None,
    console: Console,
    signals: StopSignals | None,
    unused: Sequence[str] = (),
) -> Fitted:
    """See `fit`. `options` are for `make_task`. `signals` stop the node, and `unused` are notices for the user."""
    if environment.is_alone():
        raise ConfigError(
            f"{environment.ALONE}=1: fit would join the network of {folder}",
            remedy="unset the variable. To train alone, give fit the home of a network with one member",
            code="fit.not-alone",
        )
    compares = environment.OWN_MODEL in os.environ
    home = Home(Path(environment.home_of_script(folder) or folder) if compares else folder)
    config = NodeConfig.load(home.config)
    genesis = load_genesis(home, config)
    require_started_by_command(home, genesis)
    with user_code_errors():
        plain = unwrapped(model)
        task = make_task(genesis.training.task, lambda: plain, data, loss, **options)
    modes = {layer: layer.training for layer in nn.Module.modules(model)}
    devices = {parameter.device for parameter in nn.Module.parameters(model)}
    placed = next(filter(is_gpu, devices), None) if len(devices) == 1 else None
    with home.lock(), Attempt(home) as attempt, ExitStack() as workers:
        printed = notices.Notices()
        if console == "none":
            printed.send_to(logging.getLogger("p2pnode").warning)
        log = open_log(
            home.log,
            config.name,
            console,
            bytes_max=config.log_bytes_max,
            watch=lambda event: printed.add_logged(finding_of(event)),
        )
        genesis = open_run(home, config, log)
        unused = [*unused, *notices.of_call(model, plain), *_replaced_weights(home, plain)]
        unused += [note.message for note in unattended_runs(home, genesis)]
        if (start := Start(home)).lacks_public:  # after a change of the network, the trained model starts again
            with user_code_errors():
                start.keep(load_start(home, genesis, plain, task.personal))
        ask = cache(passphrase_prompt())  # for each network that the node takes part in
        has_trained = False
        try:
            while True:
                with user_code_errors(), _handed_over(plain):
                    node = build_node(home, log, ask=ask, task=task, on_step=on_step, placed=placed, compare=compares)
                genesis = load_genesis(home, config)  # now: the owner may copy the next one while the node runs
                trainer = node.worker.trainer
                assert isinstance(trainer, Trainer)
                workers.callback(trainer.close)
                trainer.notices.add(*unused, *notices.of_devices(devices, {p.device for p in trainer.parameters()}))
                trainer.notices.send_to(printed.add)
                if node.site is not None:
                    node.site.show_notes(printed.add)
                if signals is not None:
                    signals.watch(node)
                    signals.call(node.stop)
                attempt.node_starts()
                has_trained |= node.worker.model_step < genesis.training.steps
                with _handed_over(plain):
                    result = await node.run()
                if not node.move_on():
                    break
                workers.close()
                unflatten(model)
                if signals is not None:
                    signals.watch(None)
                del node, trainer
                gc.collect()  # An ended node has reference cycles, and Python rarely collects objects this old.
            if not has_trained:  # Only now is it certain that the members have added no steps.
                trainer.notices.add(notices.FINISHED)
            if result is not None and not (result.certified or result.kept_step):  # else the node has saved it
                save_final(home, genesis, plain, node.worker.model_step, compact=False)  # for a strict load_state_dict
        except Exception as error:
            attempt.report(log, error)
            raise
        finally:
            BUFFERS.clear()
            if len(devices) == 1:
                device = devices.pop()
                invoke(model, "to", device)
                if isinstance(loss, nn.Module):
                    invoke(loss, "to", device)
            unflatten(model)
            set_modes(modes)
    for finding in result.findings if console == "none" and result is not None else ():
        if finding.code.startswith(CONCLUSIONS):
            logging.getLogger("p2pnode").warning("%s: %s", config.name, finding)
    if result is not None:
        result.require_success()
    if compares:  # The code after the training must not run a second time.
        raise SystemExit(EXIT_GOOD)
    end_script_if_left_out()
    end_script_if_repeated(has_trained=has_trained)
    return Fitted(
        model,
        result is not None,
        None if result is None else result.accuracy,
        None if result is None else result.loss,
        tuple(sorted(home.evidence.glob("*.evidence"))),
        result,
        scaler_of(home, genesis),
    )


@contextmanager
def _handed_over(module: nn.Module) -> Iterator[None]:
    """Waits for the GPUs before and after a block in which the node's threads use the model and the data.

    The caller may compute on a stream of its own, which nothing else orders with the streams of these threads.
    """
    wait_for([*occupied_gpus(), *(each.device for each in nn.Module.parameters(module))])
    try:
        yield
    finally:
        wait_for(each.device for each in nn.Module.parameters(module))


def _restore_threads(threads: int) -> None:
    if torch.get_num_threads() != threads:  # by `threads` in node.toml
        torch.set_num_threads(threads)


def _replaced_weights(home: Home, module: nn.Module) -> Iterator[str]:
    yield from notices.of_constants(module, home.start)
    if start_replaces_trained(home, module):
        yield (
            f"model: its weights are replaced by the network's initial ones, from {home.start}. Remedy: if yours are "
            "pretrained, save them by safetensors.torch.save_model, and create the network with --start FILE"
        )
