"""The libraries are imported inside the tests: that takes seconds in each process that collects them."""

import copy
import runpy
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from tests.loops import EXACT, a_model, codes_of, homes_for, own_run, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


NAMES = ("lightning.pytorch", "pytorch_lightning")


def imported_without(monkeypatch, *hidden):
    """The callback of a new import of its module, for which these packages are not installed."""
    with monkeypatch.context() as patch:
        for name in hidden:
            patch.setitem(sys.modules, name, None)
        return runpy.run_path(find_spec("p2pnode.integrations.lightning").origin)["P2PNodeCallback"]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("limit", "sampler", "scored"), [(None, None, 40), (2, None, 16), (None, range(11), 11)])
def test_score_weighs_as_much_as_the_samples_that_the_validation_has_seen(tmp_path, limit, sampler, scored):
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Validated(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def training_step(self, x):
            return self.layers(x).square().mean()

        def validation_step(self, x):
            self.log("val_loss", self.training_step(x))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    callback, x = P2PNodeCallback(homes_for(module := Validated(), tmp_path, rounds=1)[0].path), torch.randn(40, 4)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
    trainer = lightning.Trainer(callbacks=callback, max_epochs=1, limit_val_batches=limit, **quiet)
    trainer.fit(module, DataLoader(x, 10), DataLoader(x, 8, sampler=sampler))
    assert callback.network.result.scores["final"]["own"]["samples"] == scored


@pytest.mark.filterwarnings("ignore")
def test_parameters_outside_the_module_are_refused_with_a_remedy_that_works(tmp_path):
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    head = torch.nn.Linear(1, 1)

    class Headless(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def training_step(self, x):
            return head(self.layers(x)).sum()

        def configure_optimizers(self):
            return torch.optim.SGD([*self.layers.parameters(), *head.parameters()])

    def fit(module, folder):
        callback = P2PNodeCallback(homes_for(module, tmp_path / folder, rounds=1)[0].path)
        trainer = lightning.Trainer(callbacks=callback, max_epochs=1, barebones=True, accelerator="cpu")
        trainer.fit(module, DataLoader(torch.randn(4, 4)))
        return callback.network

    with raises("optimizer.parameters-outside-model", match="__init__ .*LightningModule"):
        fit(module := Headless(), "outside")
    module.head = head
    assert fit(module, "inside").finished


@pytest.mark.filterwarnings("ignore")
def test_callback_serves_the_trainer_of_either_name_alone_or_beside_the_other(tmp_path, monkeypatch):
    for package, other in zip(map(import_module, NAMES), reversed(NAMES), strict=True):

        class Summing(package.LightningModule):
            def __init__(self):
                super().__init__()
                self.layers = a_model()

            def training_step(self, x):
                return self.layers(x).sum()

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters())

        for hidden in ([], [other]):
            [home] = homes_for(module := Summing(), tmp_path / f"{other}{len(hidden)}", rounds=1)
            callback = imported_without(monkeypatch, *hidden)(home.path)
            assert isinstance(callback, package.Callback)
            trainer = package.Trainer(callbacks=callback, max_epochs=1, barebones=True, accelerator="cpu")
            trainer.fit(module, DataLoader(torch.randn(4, 4)))
            assert torch.equal(vector(module), load_file(home.checkpoint)["model"])
    with pytest.raises(ModuleNotFoundError, match="Remedy: install lightning or pytorch-lightning"):
        imported_without(monkeypatch, *NAMES)


@pytest.mark.filterwarnings("ignore")
def test_trainer_joins_by_its_callback(tmp_path):
    import lightning
    from lightning.pytorch.callbacks import LambdaCallback, StochasticWeightAveraging

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Adder(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def training_step(self, x):
            return (self.layers(x) - x.sum(1, keepdim=True)).square().mean()

        def validation_step(self, x):
            self.log("val_loss", self.training_step(x))

        def on_validation_epoch_end(self):
            self.lr_schedulers().step()  # as scripts do with ReduceLROnPlateau

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.02)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    first, data = Adder(), torch.randn(40, 4)

    def fit(*callbacks):
        torch.manual_seed(0)
        options = {"max_epochs": 2, "accumulate_grad_batches": 2, "gradient_clip_val": 1.0, "accelerator": "cpu"}
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        trainer = lightning.Trainer(callbacks=list(callbacks), default_root_dir=tmp_path, **options, **quiet)
        trainer.fit(copy.deepcopy(first), DataLoader(data, 4, shuffle=True), DataLoader(data, 40))
        return trainer

    # The only member gets the weights of the script alone.
    [home] = homes_for(first, tmp_path / "exact", **EXACT)
    attached = vector(fit(P2PNodeCallback(home.path)).model)
    torch.testing.assert_close(attached, vector(fit().model), atol=1e-6, rtol=0)
    assert torch.equal(attached, load_file(home.checkpoint)["model"])

    # The last validation and checkpoint have the final model, whichever of the two ends first.
    for rounds, steps in ((2, 8), (4, 10)):
        [home] = homes_for(first, tmp_path / str(rounds), rounds=rounds)
        trainer = fit(callback := P2PNodeCallback(home.path))
        kept = Adder.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
        assert trainer.global_step == steps
        assert torch.equal(vector(kept), load_file(home.checkpoint)["model"])
        assert callback.network.result.loss == pytest.approx(kept.training_step(data).item())

    class Alternating(Adder):
        automatic_optimization = False

        def training_step(self, x):
            self.manual_backward(super().training_step(x))
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()

        def configure_optimizers(self):
            return [torch.optim.SGD(layer.parameters()) for layer in self.layers[::2]]

    # 24 steps of two optimizers are 12 local steps.
    [home] = homes_for(module := Alternating(), tmp_path / "two")
    options = {"max_steps": 24, "barebones": True, "accelerator": "cpu"}
    lightning.Trainer(callbacks=[P2PNodeCallback(home.path)], **options).fit(module, DataLoader(data, 4))
    assert warnings_of(home) == []

    # Lightning cannot count the steps of a stream.
    [home] = homes_for(first, tmp_path / "stream")
    options = {"max_epochs": 5, "barebones": True, "accelerator": "cpu"}
    lightning.Trainer(callbacks=[P2PNodeCallback(home.path)], **options).fit(Adder(), iter(data.split(1)))
    assert codes_of(home)[-1] == "attach.trainer-stopped"

    class Outside(Adder):
        def configure_optimizers(self):
            return torch.optim.SGD([*self.parameters(), torch.ones(1, requires_grad=True)])

    [home] = homes_for(first, tmp_path / "refused")
    with raises("optimizer.parameters-outside-model"):
        lightning.Trainer(callbacks=[P2PNodeCallback(home.path)], **options).fit(Outside(), DataLoader(data, 4))
    with raises("trainer.keeps-own-weights", match="Smooth"):
        fit(P2PNodeCallback(home.path), type("Smooth", (StochasticWeightAveraging,), {})(0.1))

    # An exception frees the home, and the next fit continues.
    [home] = homes_for(first, tmp_path / "again")
    with pytest.raises(ZeroDivisionError):
        fit(P2PNodeCallback(home.path), LambdaCallback(on_train_epoch_end=lambda *_: 1 / 0))
    assert fit(P2PNodeCallback(home.path)).global_step == 8


@pytest.mark.filterwarnings("ignore")
def test_validation_scores_the_common_model_and_the_network_chooses_the_best(tmp_path):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Diverging(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def loss(self, x):
            return (self.layers(x) - x.sum(1, keepdim=True)).square().mean()

        def training_step(self, x):
            return self.loss(x) * (1 if self.global_step < 12 else -1)

        def validation_step(self, x):
            self.log("val/loss", self.loss(x))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.03)

    seen, data, model = [], torch.randn(40, 4), Diverging()

    class Notes(lightning.Callback):
        def on_validation_end(self, trainer, _):
            seen.append((callback.network.round, trainer.callback_metrics["val/loss"].item()))

    scoring = {"score_every": 1, "keep_best": True, "stop_after": 20}
    [home] = homes_for(model, tmp_path, rounds=7, scoring=scoring, **EXACT)
    callback, keeper = P2PNodeCallback(home.path), ModelCheckpoint(tmp_path / "kept", monitor="val/loss")
    callbacks = [EarlyStopping("val/loss", patience=1), keeper, Notes(), callback]
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(callbacks=callbacks, max_epochs=5, accelerator="cpu", **quiet)
    trainer.fit(model, DataLoader(data, 8), DataLoader(data, 40))

    scores = {each["round"]: each["own"] for each in callback.network.result.scores["rounds"]}
    assert len(seen) == 5, "the site's own patience does not stop it, and callbacks see only the trainer's validations"
    assert all(loss == pytest.approx(scores[number]["loss"]) for number, loss in seen[:-1])
    assert (callback.network.best_round, scores[3]["samples"]) == (3, 40)
    assert torch.equal(vector(Diverging.load_from_checkpoint(keeper.best_model_path)), vector(model))
    assert model.loss(data).item() == pytest.approx(scores[3]["loss"])


@pytest.mark.filterwarnings("ignore")
def test_trainer_runs_ahead_and_each_accumulated_step_counts_once(tmp_path):
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    rounds, validated = [], []

    class Counting(lightning.LightningModule):
        """Each optimizer step adds 1 to its weight."""

        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def training_step(self, _):
            rounds.append(callback.network.round)
            return -self.weight.sum()

        def validation_step(self, _):
            validated.append((self.weight.item(), 4 * callback.network.round))
            self.log("val_loss", 20 - self.weight.sum(), batch_size=1)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

    [home] = homes_for(model := Counting(), tmp_path, overlap=True, scoring={"keep_best": True}, **EXACT)
    callback, options = P2PNodeCallback(home.path), {"max_epochs": 2, "accumulate_grad_batches": 2}
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(callbacks=[callback], default_root_dir=tmp_path, accelerator="cpu", **options, **quiet)
    trainer.fit(model, DataLoader(range(12)), DataLoader([0]))

    assert rounds[8] == 0, "the fifth step does not wait for the first round"
    assert [each for each in validated if each[0] != each[1]] == [(12, 8)], "only the local score is of own weights"
    assert [each["own"]["loss"] for each in callback.network.result.scores["rounds"]] == [20, 16, 12, 8]
    assert model.weight == Counting.load_from_checkpoint(trainer.checkpoint_callback.best_model_path).weight == 12
    assert (load_file(home.model)["weight"], callback.network.result.certified, warnings_of(home)) == (12, True, [])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("steps", "saved", "crash", "options", "expected"),
    [
        (10, 4, 6, {}, [0, 4, 2]),
        (20, 7, 9, {}, [0, 7, 6]),
        (10, 1, 6, {}, [0, 5, 4]),
        (20, 7, 9, {"steps": 20}, [0, 7, 6]),
        (15, 5, None, {}, [4, 4, 2]),
    ],
    ids=["fixed rounds", "spread steps", "older checkpoint", "stated steps", "checkpoint from before the network"],
)
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed before the node's checkpoint"])
def test_resumed_trainer_takes_its_remaining_steps_in_the_remaining_rounds(
    tmp_path, steps, saved, crash, options, expected, is_killed
):
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Summing(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def training_step(self, x):
            if self.global_step == saved and not resumes:
                self.trainer.save_checkpoint(tmp_path / "saved.ckpt")
            assert resumes or self.global_step < (crash or saved), "a crash"
            rounds.append(callback.network and callback.network.round)
            return self.layers(x).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    def fit(callbacks, **resuming):
        trainer = lightning.Trainer(callbacks=callbacks, max_steps=steps, barebones=True, accelerator="cpu")
        trainer.fit(Summing(), DataLoader(torch.ones(30, 4)), **resuming)

    [home] = homes_for(Summing(), tmp_path, training={"loop_rounds": 3})
    callback, resumes, rounds = P2PNodeCallback(home.path, **options), False, []
    with pytest.raises(AssertionError, match="a crash"):
        fit([callback] if crash else [])
    if is_killed:  # the node then replays its recorded rounds
        home.checkpoint.unlink(missing_ok=True)
    resumes, rounds = True, []
    fit([callback], ckpt_path=tmp_path / "saved.ckpt")
    assert [rounds.count(t) for t in range(3)] == expected
    assert options or not {"attach.too-few-rounds", "attach.optimizer-not-resumed"} & set(codes_of(home))
    assert not any("plan as many" in warning for warning in warnings_of(home))


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore")
def test_own_model_neither_replaces_nor_resumes_the_checkpoints_of_the_joint_training(tmp_path):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Validated(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def training_step(self, x):
            return self.layers(x).square().mean()

        def validation_step(self, x):
            self.log("val_loss", self.training_step(x))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    def fit(resumed=None):
        keeper = ModelCheckpoint(out, monitor="val_loss", save_last=True, save_on_exception=True)
        quiet = {"logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
        trainer = lightning.Trainer(callbacks=[P2PNodeCallback(home.path), keeper], max_epochs=3, **quiet)
        trainer.fit(copy.deepcopy(first), DataLoader(x, 10), DataLoader(x, 10), ckpt_path=resumed)

    first, x, out = Validated(), torch.randn(40, 4), tmp_path / "out"
    [home] = homes_for(first, tmp_path / "net")
    fit()
    joint = {file: file.read_bytes() for file in out.iterdir()}
    with own_run(home, "alone"), raises("compare.script-resumes"):
        fit(out / "last.ckpt")
    with own_run(home, "alone"), pytest.raises(SystemExit, match="0"):
        fit()
    assert {file: file.read_bytes() for file in out.iterdir()} == joint
