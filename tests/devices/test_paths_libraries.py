"""The trainers of Transformers and Lightning train to the same weights on a GPU as on the CPU."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.devices.twins import assert_same, assert_trained, exported, state_of, twin_homes

pytestmark = pytest.mark.filterwarnings("ignore")

NETWORKS = {
    "best model": {"scoring": {"score_every": 1, "keep_best": True}},
    "overlap": {"recipe": {"overlap": True, "local_steps": 2}, "rounds": 6},
}


@pytest.mark.parametrize("crashes", [False, True], ids=["whole", "resumed"])
@pytest.mark.parametrize("network", NETWORKS)
def test_trainer_of_transformers_gives_the_weights_of_the_cpu(tmp_path, gpu, monkeypatch, network, crashes):
    from accelerate.state import AcceleratorState
    from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainerCallback, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Crashes(TrainerCallback):
        def on_step_begin(self, _, state, *__, **___):
            if state.global_step == 7:
                raise ZeroDivisionError

    def train(home, place, *callbacks, resume=None):
        AcceleratorState._reset_state(reset_partial_state=True)
        options = {"eval_strategy": "steps", "eval_steps": 6, "save_steps": 6, "max_steps": 12, "optim": "adamw_torch"}
        options |= {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "learning_rate": 0.01}
        arguments = TrainingArguments(home.path.parent / "out", use_cpu=place == "cpu", disable_tqdm=True, **options)
        callbacks = [P2PNodeCallback(home.path), *callbacks]
        trainer = Trainer(copy.deepcopy(first), arguments, None, data, data[:4], callbacks=callbacks)
        trainer.train(resume_from_checkpoint=resume)
        assert trainer.model.device == torch.device(place)
        return state_of(trainer.model), exported(home)

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)  # with two, the trainer would use DataParallel
    sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "max_position_embeddings": 6}
    plain = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0, "attn_implementation": "eager"}
    first = BertForSequenceClassification(BertConfig(num_hidden_layers=1, num_attention_heads=1, **sizes, **plain))
    data, ends = [{"input_ids": torch.randint(20, (6,)), "labels": number % 2} for number in range(24)], []
    twins = twin_homes(tmp_path, first, "auto", checkpoint_every=1, **{"rounds": 4, **NETWORKS[network]})
    for [home], place in zip(twins, ("cpu", gpu), strict=True):
        if crashes:
            with pytest.raises(ZeroDivisionError):
                train(home, place, Crashes())
        ends.append(train(home, place, resume=crashes))
    assert_trained(ends[0][0], first)
    assert_same(*ends)


@pytest.mark.parametrize("crashes", [False, True], ids=["whole", "resumed"])
@pytest.mark.parametrize("network", NETWORKS)
def test_trainer_of_lightning_gives_the_weights_of_the_cpu(tmp_path, gpu, second_gpu, counters, network, crashes):
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Adder(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))

        def training_step(self, x):
            places.add(x.device)
            return (self.layers(x) - x.sum(1, keepdim=True)).square().mean()

        def validation_step(self, x):
            self.log("val_loss", self.training_step(x))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.02)

    class Crashes(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == 7:
                raise ZeroDivisionError

    def train(home, where, *callbacks, resume=None):
        options = {"max_epochs": 2, "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        callbacks = [P2PNodeCallback(home.path), *callbacks]
        trainer = lightning.Trainer(callbacks=callbacks, default_root_dir=home.path.parent, **where, **options)
        loader = DataLoader(data, 4, pin_memory="devices" in where)
        trainer.fit(module := copy.deepcopy(first), loader, loader, ckpt_path=resume)
        return state_of(module), exported(home)

    first, data, places, ends, held = Adder(), torch.randn(24, 4), set(), [], counters.held[0]
    twins = twin_homes(tmp_path, first, "auto", checkpoint_every=1, **{"rounds": 4, **NETWORKS[network]})
    for [home], where in zip(twins, ({"accelerator": "cpu"}, {"accelerator": gpu.type, "devices": [1]}), strict=True):
        if crashes:
            with pytest.raises(ZeroDivisionError):
                train(home, where, Crashes())
        ends.append(train(home, where, resume=next(home.path.parent.rglob("*.ckpt"), None)))
    assert (places, counters.peak[0]) == ({torch.device("cpu"), second_gpu}, held)
    assert_trained(ends[0][0], first)
    assert_same(*ends)
