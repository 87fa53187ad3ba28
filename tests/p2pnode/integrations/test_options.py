"""The libraries are imported inside the tests: that takes seconds in each process that collects them."""

import copy
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from p2pnode.integrations.options import BestModelOption, Run
from tests.loops import EXACT, a_model, codes_of, homes_for, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.filterwarnings("ignore")

BEST = {"score_every": 1, "keep_best": True}


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = a_model().insert(1, torch.nn.Dropout(0.2))

    def forward(self, x):
        return {"loss": (self.layers(x) - x.sum(1, keepdim=True)).square().mean()}


def named(home):
    return [text.partition(": ")[0] for text in warnings_of(home) if not text.startswith("the ")]


def a_trainer(folder, model, *callbacks, kind=None, **options):
    """It takes 10 steps, and evaluates after every 5."""
    from transformers import Trainer, TrainingArguments

    data = [{"x": x} for x in torch.randn(40, 4, generator=torch.Generator().manual_seed(0))]
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 2, "report_to": [], **options}
    arguments = TrainingArguments(folder / "out", learning_rate=0.02, use_cpu=True, label_names=["x"], **options)
    return (kind or Trainer)(copy.deepcopy(model), arguments, None, data, data, callbacks=list(callbacks))


def a_module():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.regression, self.losses, self.log_loss = Regression(), [], True

        def training_step(self, x):
            self.log("train_loss", loss := self.regression(x)["loss"])
            return loss

        def validation_step(self, x):
            self.losses.append(self.regression(x)["loss"].item())
            self.log("val_acc", 1 - abs(self.global_step - 4) / 10)
            if self.log_loss:
                self.log("val_loss", self.losses[-1])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.02)

    return Module()


def fit(folder, module, *callbacks, held_out=40, **options):
    """It takes 10 steps, and validates after every 5."""
    import lightning

    torch.manual_seed(0)
    options = {"max_epochs": 2, "logger": False, "enable_progress_bar": False, "enable_model_summary": False, **options}
    trainer = lightning.Trainer(callbacks=list(callbacks), default_root_dir=folder, accelerator="cpu", **options)
    data = torch.randn(40, 4)
    trainer.fit(module := copy.deepcopy(module), DataLoader(data, 8, shuffle=True), DataLoader(data[:held_out], 40))
    return module


@pytest.mark.long
def test_trainer_without_a_loss_keeps_the_best_model_by_its_metric(tmp_path):
    from transformers import Trainer

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Evaluating(Trainer):
        """It needs no eval_dataset. The model after 4 steps is its best."""

        def evaluate(self, *_, **__):
            known.setdefault(weights := tuple(vector(self.model).tolist()), self.state.global_step)
            return {"eval_accuracy": 1 - abs(known[weights] - 4) / 10}

    known = {}
    [home] = homes_for(model := Regression(), tmp_path, scoring=BEST, **EXACT)
    options = {"load_best_model_at_end": True, "metric_for_best_model": "accuracy"}
    trainer = a_trainer(tmp_path, model, callback := P2PNodeCallback(home.path), kind=Evaluating, **options)
    trainer.eval_dataset = None
    trainer.train()
    assert (callback.network.best_round, trainer.evaluate()) == (1, {"eval_accuracy": 1})
    torch.testing.assert_close(trainer.model.state_dict(), load_file(home.model), atol=0, rtol=0)
    [text] = warnings_of(home)
    assert codes_of(home) == ["attach.validation-without-loss"]
    assert "judges by -accuracy" in text


@pytest.mark.long
def test_lightning_without_a_loss_keeps_the_best_model_by_its_metric(tmp_path):
    from lightning.pytorch.callbacks import ModelCheckpoint

    from p2pnode.integrations.lightning import P2PNodeCallback

    (module := a_module()).log_loss = False
    [home] = homes_for(module, tmp_path, scoring=BEST, **EXACT)
    keeper, callback = ModelCheckpoint(monitor="val_acc", mode="max"), P2PNodeCallback(home.path)
    fit(tmp_path, module, keeper, callback)
    assert (callback.network.best_round, named(home)) == (1, [])
    torch.testing.assert_close(torch.load(keeper.best_model_path)["state_dict"], load_file(home.model), atol=0, rtol=0)


@pytest.mark.long
def test_options_of_trainer_that_the_network_does_not_honour_are_named_once(tmp_path):
    from transformers import EarlyStoppingCallback

    from p2pnode.integrations.transformers import P2PNodeCallback

    [home] = homes_for(model := Regression(), tmp_path)
    options = {"load_best_model_at_end": True, "lr_scheduler_type": "reduce_lr_on_plateau"}
    trainer = a_trainer(tmp_path, model, EarlyStoppingCallback(5), callback := P2PNodeCallback(home.path), **options)
    trainer.train()
    assert named(home) == ["load_best_model_at_end", "EarlyStoppingCallback", "lr_scheduler_type"]

    trainer.state.is_hyper_param_search = True
    with raises("trainer.searches-hyperparameters", match="hyperparameter_search"):
        callback.on_train_begin(trainer.args, trainer.state, trainer.control)
    for option, code, pattern in (
        ("fsdp", "trainer.no-fsdp2", "fsdp: .* FSDP 1 .* version 2"),
        ("deepspeed_plugin", "model.other-sharding-library", "deepspeed: "),
    ):
        setattr(trainer.args, option, True)  # `accelerate launch` sets only the plugin
        with raises(code, match=pattern):
            callback.on_train_begin(trainer.args, trainer.state, trainer.control, model=model)


@pytest.mark.long
def test_options_of_lightning_that_the_network_does_not_honour_are_named_once(tmp_path):
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, ModelPruning
    from lightning.pytorch.strategies import FSDPStrategy

    from p2pnode.integrations.lightning import P2PNodeCallback

    [home] = homes_for(module := a_module(), tmp_path, scoring=BEST | {"stop_after": 9})
    with raises("trainer.prunes", match="ModelPruning"):
        fit(tmp_path, module, P2PNodeCallback(home.path), ModelPruning("l1_unstructured"))
    with raises("model.other-sharding-library", match=r"FSDPStrategy: .* FSDP 1 .* ModelParallelStrategy"):
        P2PNodeCallback(home.path).on_train_start(SimpleNamespace(strategy=FSDPStrategy()), module)
    keepers = [ModelCheckpoint(monitor=name, every_n_epochs=3) for name in ("train_loss", "val_acc", "val_loss")]
    stopper = EarlyStopping("val_loss", min_delta=0.1)
    fit(tmp_path, module, P2PNodeCallback(home.path), stopper, *keepers, max_time={"days": 1})
    assert sorted(named(home)) == [
        *(f"ModelCheckpoint(monitor={each.monitor!r})" for each in keepers),
        *("max_time", "min_delta"),
    ]


@pytest.mark.long
def test_only_site_without_the_common_view_trains_and_validates_as_the_plain_trainer(tmp_path):
    from p2pnode.integrations.transformers import P2PNodeCallback

    [home] = homes_for(model := Regression(), tmp_path, **EXACT)
    options, found = {"eval_on_start": True, "lr_scheduler_type": "reduce_lr_on_plateau"}, []
    for callbacks in ([], [P2PNodeCallback(home.path, show_common=False)]):
        (trainer := a_trainer(tmp_path, model, *callbacks, **options)).train()
        found.append((vector(trainer.model), [each.get("eval_loss", 0) for each in trainer.state.log_history]))
    torch.testing.assert_close(*found, atol=1e-5, rtol=0)
    assert warnings_of(home) == []


@pytest.mark.long
def test_only_site_without_the_common_view_trains_and_validates_as_plain_lightning(tmp_path):
    from p2pnode.integrations.lightning import P2PNodeCallback

    [home] = homes_for(module := a_module(), tmp_path, rounds=2, **EXACT)
    callback = P2PNodeCallback(home.path, show_common=False, evaluate=None)
    plain, attached = (fit(tmp_path, module, *callbacks, max_steps=8) for callbacks in ([], [callback]))
    torch.testing.assert_close((vector(attached), attached.losses), (vector(plain), plain.losses), atol=1e-5, rtol=0)


KEEPS = BestModelOption("checkpoint", "accuracy", higher=True)
STOPS = BestModelOption("early stopping", "loss", higher=False, patience=30)


@pytest.mark.parametrize(
    ("criteria", "given", "keep_best", "patience"),
    [
        ([KEEPS], {}, True, None),
        ([STOPS, STOPS._replace(patience=20), STOPS._replace(patience=0)], {}, False, 20),
        ([KEEPS._replace(asks=False), STOPS._replace(metric=None)], {}, False, None),
        ([KEEPS, STOPS], {"keep_best": False, "patience": 50}, False, 50),
    ],
    ids=["best model", "shortest known patience", "criteria that cannot count", "the user's own options"],
)
def test_new_network_is_asked_to_follow_the_criteria(criteria, given, keep_best, patience):
    assert Run(criteria, None, given).options == {"evaluate": None, "keep_best": keep_best, "patience": patience}


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["consensus", "trimmed"])
def test_trainer_with_an_empty_evaluation_set_succeeds_with_a_note(tmp_path, name):
    from p2pnode.integrations.transformers import P2PNodeCallback

    [home] = homes_for(model := Regression(), tmp_path, name=name)
    trainer = a_trainer(tmp_path, model, callback := P2PNodeCallback(home.path))
    trainer.eval_dataset = []
    trainer.train()
    assert callback.network.result.failure is None
    assert "attach.no-test-data" in codes_of(home)


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:Total length of")
@pytest.mark.parametrize("name", ["consensus", "trimmed"])
def test_lightning_with_an_empty_validation_set_succeeds_with_a_note(tmp_path, name):
    from p2pnode.integrations.lightning import P2PNodeCallback

    [home] = homes_for(module := a_module(), tmp_path, name=name)
    fit(tmp_path, module, callback := P2PNodeCallback(home.path), held_out=0)
    assert callback.network.result.failure is None
    assert "attach.no-test-data" in codes_of(home)
