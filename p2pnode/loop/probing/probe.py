"""Answers a command that inspects a training script. It runs in the script's process, in the place of a node.

`description.describe` is the command's side.
"""

import json
import os
import statistics
import time
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path

import torch
from torch import nn
from torch.optim import LBFGS

from p2pnode.config import script_settings
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import P2PNodeError
from p2pnode.loop import balancing, environment, shards
from p2pnode.loop.background.start_warnings import about_precision
from p2pnode.loop.guesses.opponents import has_opponents, optimizers_of
from p2pnode.loop.probing.description import FILE, FIRST_RUN, Description, write_refusal
from p2pnode.loop.requirements import require_loop_network
from p2pnode.loop.site import Backend, Position, State
from p2pnode.loop.stopping_options import StoppingOptions
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.node.runtime.task_setup import load_start
from p2pnode.sitedata.loop_data import LoopData, require_data
from p2pnode.sitedata.statistics import Scaler
from p2pnode.storage.start_file import write_parts
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.memory import peak_bytes
from p2pnode.training.devices import wait_for
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.normalisation import shares_statistics
from p2pnode.training.parameters.personal import frees_outputs
from p2pnode.training.parameters.private_tensors import outside_digests, require_no_records
from p2pnode.training.parameters.read_constants import marks
from p2pnode.training.parameters.start_weights import start_parts


class Probe(Backend):
    """Is the backend that `attach` uses instead of a node when a command only wants to inspect the script.

    It times some optimizer steps, writes the script's description into a folder, and tells the script to exit. If the
    folder has a genesis, it checks the model and the data against that. Otherwise it also writes the model's initial
    weights.

    Args:
        home: This temporary folder receives the description.
        model: This is the script's model.
        timed: The script takes this many optimizer steps before it is ended.
        planned: The whole script plans this many optimizer steps. It is None if the script has not stated them.
        data: These are the training data that the script gave `attach`, if any.
        stopping: It holds what the script asks for about keeping the best model and stopping early.
        samples: The site has this many training samples. It is None if the script has not stated them.
        evaluates: The script has a function that scores a model. The probe never calls it.
    """

    def __init__(
        self,
        home: Home,
        model: LiveModel,
        timed: int,
        planned: int | None,
        data: LoopData | None,
        stopping: StoppingOptions,
        samples: int | None = None,
        *,
        evaluates: bool = False,
    ) -> None:
        self._data, self._stopping, self._thawed = data, stopping, model.thawed_numbers
        self._home, self._module, self._entry, self._timed = home, model.module, model.entry, timed
        self._description = Description(
            {},
            model.personal,
            planned,
            shards.used_labels,
            balanced=balancing.active() is not None,
            has_data=data is not None,
            entry=model.entry.name,
            running_statistics=shares_statistics(model.module, model.norm_layers, model.personal),
            samples=samples,
            evaluates=evaluates,
            has_shards=bool(model.shards),
            warnings=[asdict(one) for one in about_precision(model.module)],
            defaults={name: default for name, (default, _) in script_settings.read.items()},
        )
        self._times: list[float] = []

    def start(self, evaluate: object) -> Position:
        try:
            if exists(self._home.genesis):
                self._check()
            else:
                self._write_start()
        except P2PNodeError as error:
            if not exists(self._home.genesis):
                # The file of weights may have filled the disk, and the refusal needs room.
                self._home.start.unlink(missing_ok=True)
            write_refusal(self._home, error)
            raise
        self._note_time()
        return Position(State.TRAINS, 0, 1, self._timed) if self._timed else self.exchange(trains=False)

    def _write_start(self) -> None:
        """Writes the model's initial weights into the folder, and adds the model's fingerprint to the description."""
        module, public = self._module, bool(os.environ.get(environment.PUBLIC))
        first_run, personal = self._home.path / FIRST_RUN, self._description.personal
        again = (lambda: json.loads(first_run.read_bytes())) if exists(first_run) else None
        base = frozen_base(module, again, personal=personal)
        if start := os.environ.get(environment.START):
            weights.load_weights(module, weights.Stored(Path(start)), start, personal=personal)
        if self._data is not None and (records := self._data.readable) is not None:
            require_no_records(weights.untied(module), records, base.names)
        outside = outside_digests(module, personal)
        fingerprint = asdict(weights.fingerprint(module, personal))
        about = {**base.metadata, **marks(module, personal)}
        parts, public_bytes = start_parts(module, about, base.names, personal, public=public)
        write_parts(self._home.start, parts)
        found = replace(self._description, model=fingerprint, public_bytes=public_bytes, outside=outside)
        self._description = replace(found, presumed=base.presumed, sent=base.sent)

    def _check(self) -> None:
        """Checks the script's model and data against the folder's genesis, and raises what a node would raise at its
        start.
        """
        home, personal = self._home, self._description.personal
        config = NodeConfig.load(home.config)
        genesis = load_genesis(home, config)
        require_loop_network(genesis, home)
        require_data(genesis, self._data, self._entry.name)
        balancing.require_active(genesis)
        load_start(home, genesis, self._module, personal)
        if self._data is not None:
            self._data.at_site(home, genesis, config, personal=frees_outputs(self._module, personal))

    def scaler(self) -> Scaler | None:
        return None if self._data is None else self._data.own_scaler()

    def count_step(self) -> bool:
        self._note_time()
        return len(self._times) > self._timed

    @property
    def global_step(self) -> int:
        return max(0, len(self._times) - 1)

    def _note_time(self) -> None:
        """Reads the clock once the model's GPUs have finished the work that the script has queued."""
        wait_for(self._devices)
        self._times.append(time.perf_counter())

    @property
    def _devices(self) -> set[torch.device]:
        return {parameter.device for parameter in nn.Module.parameters(self._module)}

    def exchange(self, *, trains: bool) -> Position:
        seconds = [end - begin for begin, end in pairwise(self._times)]
        found = replace(
            self._description,
            step_seconds=statistics.median(seconds) if seconds else None,
            peak_bytes=peak_bytes(),
            wishes=asdict(self._stopping),
            thawed=self._thawed,
            opponents=has_opponents(self._module),
            iterations=_iterations(self._module),
            devices=sorted(map(str, self._devices)),
        )
        (self._home.path / FILE).write_text(dump_json(asdict(found)), encoding="utf-8")
        return Position(State.PROBED)


def _iterations(module: nn.Module) -> int:
    """Returns the iterations in one step of L-BFGS if no other kind of optimizer trains the module, and else 1."""
    iterations = (
        int(each.param_groups[0].get("max_iter", 1)) if isinstance(each, LBFGS) else 1
        for each, _ in optimizers_of(module)
    )
    return max(1, min(iterations, default=1))
