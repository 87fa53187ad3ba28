import asyncio
import threading
from importlib import import_module
from unittest.mock import Mock

import pytest
import torch

from p2pnode.errors import DiskError
from p2pnode.monitoring.tensorboard import Scalars, writing_metrics
from tests.loops import Loop, a_model, homes_for, results, started
from tests.raising import raises

pytestmark = pytest.mark.long


STATUS = {"step": 3, "steps": 300, "accuracy": None, "loss": None, "phases": {"gradient": 0.5, "idle": 300.25}}
STATUS |= {"evaluated_step": None, "is_kept": False}


def series(folder):
    """Tag → [(step, value)], as TensorBoard reads a node's folder."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # slow to load

    events = EventAccumulator(str(folder))
    events.Reload()
    return {tag: [(event.step, event.value) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def test_each_step_is_written_once_and_each_score_at_the_step_of_its_model(tmp_path):
    scalars = Scalars(tmp_path / "board", "node0")
    evaluated = STATUS | {"accuracy": 0.75, "loss": 1.5, "evaluated_step": 2}
    kept = evaluated | {"step": 300, "loss": 0.5, "evaluated_step": 1, "is_kept": True}
    for status in (STATUS, STATUS, evaluated, evaluated | {"step": 300}, STATUS | {"step": 200}, kept):
        scalars.note(status)
    scalars.close()
    assert series(tmp_path / "board" / "node0") == {
        "seconds/gradient": [(3, 0.5), (300, 0.5)],
        "seconds/idle": [(3, 300.25), (300, 300.25)],
        "test/accuracy": [(2, 0.75)],
        "test/loss": [(2, 1.5)],
        "kept/accuracy": [(1, 0.75)],
        "kept/loss": [(1, 0.5)],
    }


def test_long_run_gets_a_bounded_number_of_even_points_and_its_last_one(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.monitoring.tensorboard._POINTS_MAX", 4)
    scalars = Scalars(tmp_path, "node0")
    for step in range(1, 301):
        scalars.note(STATUS | {"step": step, "evaluated_step": step, "loss": 1 / step}, last=step == 300)
    scalars.close()
    assert [step for step, _ in series(tmp_path / "node0")["test/loss"]] == [1, 76, 151, 226, 300]


def test_unwritable_folder_and_missing_library_are_reported_with_a_remedy(tmp_path, monkeypatch):
    (tmp_path / "board").touch()
    with pytest.raises(DiskError, match=r"Remedy: "):
        Scalars(tmp_path / "board", "node0")
    monkeypatch.setattr("p2pnode.monitoring.tensorboard.find_spec", lambda name: None)
    with raises("tensorboard.not-installed", match=r"pip install 'p2pnode\[tensorboard\]'"):
        Scalars(tmp_path, "node0")


def test_folder_that_stalls_holds_neither_the_event_loop_nor_its_end(tmp_path, monkeypatch):
    resume, resumed = threading.Event(), []
    monkeypatch.setattr("p2pnode.monitoring.tensorboard._LAST_POINT_S", 0.01)
    monkeypatch.setattr("p2pnode.monitoring.tensorboard.Scalars", lambda *_: resumed.append(resume.wait(30)) or Mock())

    async def run():
        async with writing_metrics(lambda: STATUS, "node0", Mock(), tmp_path, Mock()):
            await asyncio.sleep(0)

    asyncio.run(run())
    assert not resumed
    resume.set()


def test_script_has_its_training_loss_and_each_partners_scores_at_their_rounds(tmp_path, monkeypatch):
    def site(home, offset):
        loop = Loop(model)
        with loop.attach(home, evaluate=lambda _: {"loss": offset + 1.0}) as network:
            while not network.finished:
                if network.round != 2:
                    network.report(train_loss=network.round + 0.5)
                loop.train()

    monkeypatch.setenv("P2PNODE_TENSORBOARD", str(tmp_path / "board"))
    homes = homes_for(model := a_model(), tmp_path, 2, rounds=4, scoring={"score_every": 2})
    results(started(site, home, 10 * index) for index, home in enumerate(homes))
    written = series(tmp_path / "board" / "node0")
    assert written["train/loss"] == [(1, 0.5), (2, 1.5), (4, 3.5)]
    assert written["sites/node1/loss"] == [(0, 11), (2, 11), (4, 11)]


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_callbacks_give_the_loss_of_a_batch_although_gradients_accumulate(tmp_path, monkeypatch, library):
    trainers = import_module(library)

    class Constant(trainers.LightningModule if library == "lightning" else torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def forward(self, x):
            output = self.layers(x).mean()
            return {"loss": output - output.detach() + 3}

        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    monkeypatch.setenv("P2PNODE_TENSORBOARD", str(tmp_path / "board"))
    [home], rows = homes_for(model := Constant(), tmp_path, rounds=2), [{"x": torch.ones(4)}] * 128
    callbacks = [import_module(f"p2pnode.integrations.{library}").P2PNodeCallback(home.path)]
    if library == "lightning":
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
        trainer = trainers.Trainer(callbacks=callbacks, max_epochs=1, accumulate_grad_batches=2, **quiet)
        trainer.fit(model, torch.utils.data.DataLoader(rows, 8))
    else:
        options = {"num_train_epochs": 1, "gradient_accumulation_steps": 2, "logging_steps": 1, "save_strategy": "no"}
        arguments = trainers.TrainingArguments(tmp_path / "out", use_cpu=True, **options)
        trainers.Trainer(model, arguments, None, rows, callbacks=callbacks).train()
    assert series(tmp_path / "board" / "node0")["train/loss"] == [(1, 3), (2, 3)]
