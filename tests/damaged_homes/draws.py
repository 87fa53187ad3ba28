"""Damages copies of a few homes, and judges each command by the weights that the node really had after each step."""

import io
import json
import math
import random
import shutil
import sys
import tomllib
import traceback
from collections import Counter, defaultdict
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
import uvloop
from safetensors import SafetensorError, safe_open
from safetensors.torch import load, load_file
from typer.main import get_command

from p2pnode import cli
from p2pnode.cli.draft.continuation import trained_start
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import P2PNodeError
from p2pnode.node.runtime.build import build_node
from p2pnode.storage.homes.run_files import about
from p2pnode.testbed.testnet.testnet import free_ports
from tests.damaged_homes import job
from tests.loopback import SETTINGS as QUICK
from tests.loopback import LogBook
from tests.running_nodes import run_all

STEPS, BACKUP, STOP = 14, 3, 11

TEMPLATES = {
    "rolled back": ("ruined", STEPS, "--recipe=consensus", "--score-every=1"),
    "stopped rounds": ("ruined", STOP, "--recipe=consensus", "--score-every=1"),
    "stopped keep-best": ("ruined", STOP, "--recipe=consensus", "--score-every=1", "--keep-best"),
    "certified": ("sound", STEPS, "--recipe=consensus", "--score-every=1"),
    "diverged": ("exploded", STEPS, "--recipe=consensus", "--score-every=1", "--no-rollback"),
    "gone back": ("ruined", STEPS, "--recipe=trimmed", "--lr-cooldown=0"),
    "stopped steps": ("ruined", STOP, "--recipe=trimmed", "--lr-cooldown=0"),
    "only a checkpoint": ("sound", STEPS, "--recipe=trimmed", "--lr-cooldown=0"),
}
"""The task, the step at which the node ends, and the options of each home."""

_ROLLING_BACK = "rolled back", "stopped rounds"
"""These networks have a second site, since one alone cannot vote for a rollback."""

_CERTIFYING = "stopped rounds", "stopped keep-best"

SETTINGS = {
    "evaluate_samples": (30, 150, 500),
    "evaluate_every": (0, 3, 100),
    "checkpoint_every": (0, 1),
    "checkpoint_every_s": (0,),
    "local_batch": (8,),
    "local_steps": (1,),
    "micro_batches": (2,),
    "autocast": (True,),
    "share_scores": (False,),
    "compare": (False,),
    "device": ("auto",),
    "threads": (0,),
    "rounds_bytes_max": (1,),
    "monitoring_time_share": (0,),
    "log_bytes_max": (2**20,),
    "record": (True,),
    "f_min": (1,),
    "require_secure_aggregation": (True,),
    "epsilon_max": (1.0,),
}

LEFT_ALONE = """
    name listen admin allowed_hosts discovery relay relay_certificate relay_key start_wait_s shutdown_grace_s
    handshake_s reconnect_s ban_s score_half_life_s control_backlog_bytes_max vector_backlog_bytes_max
    data_dir table test_table decimal encoding confirm own_scaling cell_patients_min readable_columns table_header
    task script script_dir rule refuse_matrices delta_max trust_shared_noise
"""
"""These settings are of links, tables, code or privacy, which do not matter to this task."""

assert {*SETTINGS, *LEFT_ALONE.split()} == NodeConfig.model_fields.keys(), "a new setting must join one of the lists"

_MODELS = "model", "kept", "checkpoint", "result", "sound"
"""Half of the damages strike a file whose name begins so."""

_built_once = cache(get_command)


@dataclass(frozen=True)
class Draw:
    template: str
    kind: str
    target: str
    value: object


class Search:
    """Each template is copied to where it was made. `seen` has the weights that any node has had there, by step."""

    def __init__(self, folder):
        self._folder, self._made, self.answers = folder, {}, Counter()

    def draw(self, seed):
        chance = random.Random(seed)
        name = chance.choice(list(TEMPLATES))
        kind = chance.choice(["delete", "truncate", "flip", "restore", "setting"])
        if kind == "setting":
            setting = chance.choice(list(SETTINGS)[: chance.choice([2, len(SETTINGS)])])
            return Draw(name, kind, setting, chance.choice(SETTINGS[setting]))
        made = self._template(name)
        source = made.backup if kind == "restore" else made.copy
        files = sorted(str(file.relative_to(source)) for file in source.rglob("*") if file.is_file())
        files += ["kept"] * (kind in ("delete", "restore"))
        if chance.random() < 0.5:
            files = [file for file in files if file.startswith(_MODELS)]
        return Draw(name, kind, chance.choice(files), chance.random())

    def faults(self, draw):
        """Returns all that goes wrong in this draw."""
        made = self._template(draw.template)
        home = made.home
        shutil.rmtree(home.path.parent)
        shutil.copytree(made.copy.parent, home.path.parent)
        _damage(draw, home, made.backup)
        seen = defaultdict(list, {step: [*models] for step, models in made.seen.items()})
        try:
            found = [] if draw.kind == "setting" else list(self._wrong(draw, made, seen))
            sound = _kept_losses(home, seen)
            try:
                _run(home, seen)
            except P2PNodeError as error:
                self.answers["refused starts"] += 1
                return found + [f"the start was refused: {error}"] * (not _is_true(str(error), draw, home))
            left = _kept_losses(home, seen)
            if sound and not any(_is_as_good(loss, min(sound.values())) for loss in left.values()):
                found.append(f"the home had the losses {sound}, and has {left}")
            return found + [f"after the restart, {one}" for one in self._wrong(draw, made, seen, restarted=True)]
        except Exception:
            return [traceback.format_exc(limit=-4)]

    def _wrong(self, draw, made, seen, *, restarted=False):
        home, kept = made.home, sorted(int(file.stem) for file in made.home.kept.glob("*.safetensors"))
        step = Path(draw.target).stem if draw.target.endswith(".safetensors") and "kept" in draw.target else None
        step = step or random.Random(str(draw)).choice(kept or [1])
        answers = _answers(home, step)
        for asked, answer in answers.items():
            self.answers["refusals" if answer.refusal else "models"] += 1
            if answer.refusal:
                is_certified = made.continues is not None or (restarted and draw.template.startswith(_CERTIFYING))
                is_usual = asked == "continue" and not is_certified
                is_absent = asked == "export step" and int(step) not in kept and "--kept" in answer.refusal
                if not (is_usual or is_absent or _is_true(answer.refusal, draw, home)):
                    yield f"{asked} is refused: {answer.refusal}"
                continue
            losses = [_loss(model) for model in seen[answer.step]] if answer.step is not None else None
            if losses is not None and not any(math.isclose(answer.loss, loss, rel_tol=1e-4) for loss in losses):
                yield f"{asked} has the loss {answer.loss}, which no model of step {answer.step} had"
            if asked == "export step" and answer.step != int(step):
                yield f"{asked} gives step {answer.step} for {step}"
            if asked.endswith("best") and not _is_as_good(answer.loss, min(_kept_losses(home, seen).values())):
                yield f"{asked} has the loss {answer.loss}, but the home has {_kept_losses(home, seen)}"
            if asked in ("export", "evaluate", "continue"):
                # A stopped run stands for its checkpoint, and an older one says its step.
                is_older = draw.kind == "restore" and not made.has_ended and answer.step == BACKUP
                if not (restarted or is_older or math.isclose(answer.loss, made.loss, rel_tol=1e-4)):
                    yield f"{asked} has the loss {answer.loss} in place of {made.loss}"
                if restarted and draw.target != "kept" and answer.loss > math.log(2) and kept:
                    yield f"{asked} has the loss {answer.loss}, of a ruined model"
        exported, measured = answers["export"], answers["evaluate"]
        if not (exported.refusal or measured.refusal or math.isclose(exported.loss, measured.loss, rel_tol=1e-4)):
            yield f"export has the loss {exported.loss}, and evaluate {measured.loss}"
        code, out, error = _command("runs", home.path, "--json")
        if code and not _is_true(error, draw, home):
            yield f"runs is refused: {error}"
        for run in () if code or exported.refusal else json.loads(out)["runs"]:
            if run["best_round"] not in (None, exported.step):
                yield f"runs names round {run['best_round']}, and export {exported.step}"

    def _template(self, name):
        if name not in self._made:
            task, end, *options = TEMPLATES[name]
            folder, seen = self._folder / name.replace(" ", "-"), defaultdict(list)
            options += [f"--task={job.__file__}:{task}", f"--steps={STEPS}", "--local-steps=2"]
            ports = free_ports(2 if name in _ROLLING_BACK else 1)
            options += [f"--address={site}=127.0.0.1:{port}" for site, port in zip("ab", ports, strict=False)]
            code, _, error = _command("init", folder / "net", *options)
            assert code == 0, error
            home = Home(folder / "net" / "a")
            for site in home, *_peers(home):
                _set(site, **QUICK, evaluate_every=1, evaluate_samples=100)
            _run(home, seen, until=BACKUP)
            backup = shutil.copytree(home.path, folder / "backup")
            _run(home, seen, until=end)
            answers = _answers(home, end)
            assert not answers["export"].refusal, answers
            assert end < STEPS or answers["export"].loss < 0.5, (name, home.result.read_text(), answers)
            self._made[name] = SimpleNamespace(
                home=home,
                seen=seen,
                backup=backup,
                copy=shutil.copytree(home.path.parent, folder / "copy") / "a",
                has_ended=end == STEPS,
                loss=answers["export"].loss,
                continues=answers["continue"].loss,
            )
        return self._made[name]


def _damage(draw, home, backup):
    file = home.path / draw.target
    if draw.kind == "setting":
        _set(home, **{draw.target: draw.value})
    elif draw.kind == "delete":
        shutil.rmtree(file) if file.is_dir() else file.unlink()
    elif draw.kind == "restore" and (backup / draw.target).is_dir():
        shutil.copytree(backup / draw.target, file, dirs_exist_ok=True)
    elif draw.kind == "restore":
        shutil.copyfile(backup / draw.target, file)
    elif data := bytearray(file.read_bytes()):
        at, bit = divmod(int(draw.value * 8 * len(data)), 8)
        data[at] ^= 1 << bit
        file.write_bytes(data[:at] if draw.kind == "truncate" else data)


def _set(home, **settings):
    values = tomllib.loads(home.config.read_text()) | settings
    home.config.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items()))


def _peers(home):
    return [Home(config.parent) for config in sorted(home.path.parent.glob("*/cert.pem")) if config.parent != home.path]


def _run(home, seen, until=STEPS):
    def on_step(step):
        state = nodes[0].worker.trainer.module.state_dict()
        seen[step.step].append({name: one.clone() for name, one in state.items()})
        stop_in_time(step)

    def stop_in_time(step):
        if step.step == until < STEPS:
            step.stop()

    nodes = [build_node(home, LogBook(), on_step=on_step)]
    nodes += [build_node(peer, LogBook(), on_step=stop_in_time) for peer in _peers(home)]
    uvloop.run(run_all(*nodes))


def _command(*words):
    out, error = io.StringIO(), io.StringIO()
    arguments = patch.object(sys, "argv", ["p2pnode", *map(str, words)])
    with arguments, patch("typer.main.get_command", _built_once), redirect_stdout(out), redirect_stderr(error):
        try:
            cli.run(0.0)
        except SystemExit as ended:
            return ended.code or 0, out.getvalue(), error.getvalue()
    raise AssertionError("the command did not exit")


def _answers(home, step):
    """Returns the loss of the model that each command gives, and the step that it states, or else its refusal."""
    out = home.path.with_name("out.safetensors")

    def answer(loss=None, step=None, refusal=None):
        return SimpleNamespace(loss=loss, step=step, refusal=refusal)

    def of(command, *words):
        code, text, error = _command(command, home.path, *words, "--json")
        if code:
            return answer(refusal=error.strip().splitlines()[-1])
        result = json.loads(text)
        if command == "evaluate":
            return answer(result["loss"])
        return answer(_loss(load_file(out)), result.get("best_round", result["step"]))

    def proposed(kept):
        try:
            with redirect_stderr(io.StringIO()):
                options = SimpleNamespace(start=None, public_weights=False)
                model = trained_start(home, options, continued=kept is None, kept=kept)
            return answer(_loss(load(b"".join(model.start()))), getattr(model, "step", None))
        except P2PNodeError as error:
            return answer(refusal=str(error))

    return {
        "export": of("export", out),
        "evaluate": of("evaluate"),
        "export best": of("export", out, "--kept", "best"),
        "export step": of("export", out, "--kept", step),
        "propose best": proposed("best"),
        "continue": proposed(None),
    }


def _loss(model):
    return torch.nn.functional.cross_entropy(job.TEST[0] @ model["weight"].T + model["bias"], job.TEST[1]).item()


def _is_as_good(loss, best):
    """The site chooses by a part of its test data."""
    return loss <= best + 0.05


def _kept_losses(home, seen):
    """Returns the losses of the kept files that hold a model which the node has had, in the form that it wrote."""
    losses, header = {}, min(home.path.parent.parent.glob("backup/kept/*.safetensors"))
    for file in home.kept.glob("*.safetensors"):
        with suppress(SafetensorError), safe_open(file, "pt") as opened:
            model = load_file(file)
            is_whole = opened.metadata() == about(header) | {"step": file.stem} and model.keys() == {"weight", "bias"}
            if is_whole and any(all(model[name].equal(one[name]) for name in one) for one in seen[int(file.stem)]):
                losses[int(file.stem)] = _loss(model)
    return losses


def _is_true(refusal, draw, home):
    """A refusal must name what was changed, or what follows from that."""
    if draw.kind == "setting":
        return draw.target in refusal
    if draw.target in (home.config.name, home.genesis.name):  # A flipped bit can make other valid settings.
        return True
    if draw.target in (home.model_record.name, "kept"):
        follows = "lacks comparable scores", ".safetensors: it is missing", "has kept no"
        if any(words in refusal for words in follows):
            return True
    return Path(draw.target).name in refusal
