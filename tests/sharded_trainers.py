"""Scripts of Trainer, accelerate and Lightning that may shard a tiny Llama by FSDP2. Sharded or not, they take the same
steps on the same batches. The libraries are imported inside: that takes seconds."""

import math
import os
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import torch
from torch import distributed, nn

import p2pnode
from p2pnode.training.parameters.sharded import is_sharded

IMPORTS = (
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "peft",
    "lightning.pytorch",
    "torch.distributed.checkpoint.state_dict",
)

BATCH = 4
"""Of a site. Its ranks share it out."""

NORM = 0.05
"""Each gradient is clipped to it."""


def fsdp_on_the_cpu():
    """accelerate starts FSDP only if it has found accelerators. Inside, the CPU passes for GPUs in that choice."""
    from accelerate.state import AcceleratorState, DistributedType, PartialState

    def choose(state, *arguments, fsdp_plugin=None, **options):
        if fsdp_plugin is not None and not AcceleratorState._shared_state:
            PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU
        real(state, *arguments, fsdp_plugin=fsdp_plugin, **options)

    real = AcceleratorState.__init__
    return patch.object(AcceleratorState, "__init__", choose)


def save_llama(folder, *, tied):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 31, "hidden_size": 8, "intermediate_size": 13, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, tie_word_embeddings=tied, **sizes)).save_pretrained(folder)
    return folder


def texts(count, seed):
    """They count upwards."""
    first = torch.randint(31, (count, 1), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": ids, "labels": ids} for ids in (first + torch.arange(6)) % 31]


def held_out_loss(model):
    ids = torch.stack([each["input_ids"] for each in texts(8, 99)])
    with torch.no_grad():
        return float(model(input_ids=ids, labels=ids).loss)


def as_under_torchrun():
    """Returns the number of ranks."""
    count = distributed.get_world_size() if distributed.is_initialized() else 1
    if count > 1:
        rank = str(distributed.get_rank())
        os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=str(count), LOCAL_WORLD_SIZE=str(count))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", OMP_NUM_THREADS="1", TORCHELASTIC_RUN_ID="test")
    return count


def whole_weights(model, count):
    for layer in model.modules():
        getattr(layer, "reshard", bool)()
    named = dict(model.named_parameters())
    assert {is_sharded(each) for each in named.values()} == {count > 1}
    return {name: (each.full_tensor() if count > 1 else each).detach().float().numpy() for name, each in named.items()}


@dataclass(frozen=True)
class Script:
    """It shards if it runs as several ranks."""

    pretrained: Path
    seed: int = 0
    lora: bool = False
    dtype: torch.dtype = torch.float32
    worsens_at: float = math.inf
    """The step from which it climbs the loss."""
    patience: int | None = None
    fsdp: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)

    def model(self):
        from transformers import AutoModelForCausalLM

        model = AutoModelForCausalLM.from_pretrained(self.pretrained).to(self.dtype)
        if not self.lora:
            return model
        from peft import LoraConfig, get_peft_model

        torch.manual_seed(self.seed)
        return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=3, lora_alpha=48))

    def trainer(self, home):
        from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

        from p2pnode.integrations.transformers import P2PNodeCallback

        class Climbs(TrainerCallback):
            def on_step_begin(self, _, state, __, optimizer, **___):
                for group in optimizer.param_groups if state.global_step >= script.worsens_at else ():
                    group["lr"] = -abs(group["lr"])

        script, count, out = self, as_under_torchrun(), home.path / "out"
        options = {"max_steps": 12, "learning_rate": 0.01, "adam_epsilon": 1e-4, "max_grad_norm": NORM, "use_cpu": True}
        options |= {"per_device_train_batch_size": BATCH // count, "gradient_accumulation_steps": 2}
        options |= {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "disable_tqdm": True, "report_to": []}
        if count > 1:
            options |= {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2, **self.fsdp}}
            launched = {"FSDP_VERSION": "2", "FSDP_STATE_DICT_TYPE": "FULL_STATE_DICT"}
            os.environ.update(launched, ACCELERATE_USE_FSDP="true")  # as `accelerate launch` does
        callbacks = [P2PNodeCallback(home.path), Climbs()]
        callbacks += [EarlyStoppingCallback(self.patience)] if self.patience else []
        with fsdp_on_the_cpu():
            arguments = TrainingArguments(out, **options | self.options)
            trainer = Trainer(self.model(), arguments, None, texts(96, self.seed), texts(8, 99), callbacks=callbacks)
            trainer.train()
            trainer.evaluate()
            trainer.save_model(out / "saved")
        seen = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
        return {"seen": seen, "final": whole_weights(trainer.model, count), "best": trainer.state.best_model_checkpoint}

    def accelerate(self, home):
        from accelerate import Accelerator, FullyShardedDataParallelPlugin

        count, seen = as_under_torchrun(), []
        settings = {"fsdp_version": 2, "auto_wrap_policy": "transformer_based_wrap", **self.fsdp}
        with fsdp_on_the_cpu():
            plugin = FullyShardedDataParallelPlugin(**settings) if count > 1 else None
            accelerator = Accelerator(cpu=True, fsdp_plugin=plugin, gradient_accumulation_steps=2, **self.options)
            model = self.model()
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-4)
            loader = torch.utils.data.DataLoader(texts(96, self.seed), BATCH // count)
            model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
            with p2pnode.attach(model, optimizer, home.path, evaluate=lambda m: {"loss": held_out_loss(m)}) as network:
                for index, batch in enumerate(loader):
                    with accelerator.accumulate(model):
                        accelerator.backward(model(**batch).loss)
                        if accelerator.sync_gradients:
                            accelerator.clip_grad_norm_(model.parameters(), NORM)
                        optimizer.step()
                        optimizer.zero_grad()
                    if index % 6 == 5:
                        with network.common_model():
                            seen.append(held_out_loss(model))
                            accelerator.save_state(home.path / "out")
                    if network.finished:
                        break
            return {"seen": [*seen, held_out_loss(model)], "final": whole_weights(model, count)}

    def module(self):
        from lightning.pytorch import LightningModule
        from torch.distributed.fsdp import fully_shard

        script = self

        class Module(LightningModule):
            def __init__(self):
                super().__init__()
                self.model = script.model().train()

            def configure_model(self):
                if self.trainer.world_size > 1 and not hasattr(self.model, "reshard"):
                    layers = [each for each in self.modules() if type(each).__name__ == "LlamaDecoderLayer"]
                    for part in (*layers, self.model):
                        fully_shard(part, mesh=self.device_mesh["data_parallel"])

            def training_step(self, batch):
                return self.model(**batch).loss * (-1 if self.global_step >= script.worsens_at else 1)

            def validation_step(self, batch):
                self.log("val_loss", self.model(**batch).loss, sync_dist=True)

            def configure_optimizers(self):
                return torch.optim.AdamW([each for each in self.parameters() if each.requires_grad], 0.01, eps=1e-4)

        return Module()

    def lightning(self, home):
        from lightning.pytorch import Trainer, callbacks
        from lightning.pytorch.strategies import ModelParallelStrategy

        from p2pnode.integrations.lightning import P2PNodeCallback

        count, module, seen = as_under_torchrun(), self.module(), []
        monitor = "val_loss" if self.patience else None
        used = [
            P2PNodeCallback(home.path),
            callbacks.LambdaCallback(on_validation_end=lambda t, _: seen.append(float(t.callback_metrics["val_loss"]))),
            kept := callbacks.ModelCheckpoint(home.path / "out", monitor=monitor, save_on_train_epoch_end=False),
            *([callbacks.EarlyStopping("val_loss", patience=self.patience)] if self.patience else []),
        ]
        options = {"max_steps": 12, "accumulate_grad_batches": 2, "val_check_interval": 6, "logger": False}
        options |= {"use_distributed_sampler": False, "num_sanity_val_steps": -1, "gradient_clip_val": NORM}
        options |= {"enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu", "devices": count}
        if count > 1:
            options["strategy"] = ModelParallelStrategy(count, 1, save_distributed_checkpoint=False)
        trainer = Trainer(callbacks=used, **options | self.options)
        train, test = texts(96, self.seed), torch.utils.data.DataLoader(texts(8, 99), BATCH // count)
        order = range(trainer.global_rank, len(train), count)
        loader = torch.utils.data.DataLoader(train, BATCH // count, sampler=order)
        trainer.fit(module, loader, test)
        return {"seen": seen, "final": whole_weights(module, count), "best": kept.best_model_path}


def batchnorm_in_evaluation_mode():
    class Wrapper(nn.Sequential):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    return Wrapper(nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8)).eval())


def train_batchnorm(home, homeless=None):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    as_under_torchrun()
    arguments = TrainingArguments(home.path / "out", max_steps=4, use_cpu=True, save_strategy="no", report_to=[])
    data = [{"x": x} for x in torch.randn(16, 4)]
    callback = P2PNodeCallback(None if distributed.get_rank() == homeless else home.path)
    Trainer(batchnorm_in_evaluation_mode(), arguments, None, data, callbacks=[callback]).train()
    return callback.network.finished
