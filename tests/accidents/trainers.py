"""Trains one site by the callback for Lightning or for Transformers. Both save a checkpoint after each epoch."""

from contextlib import closing

import lightning
import transformers
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Sampler, StackDataset

from p2pnode.integrations import lightning as for_lightning
from p2pnode.integrations import transformers as for_transformers
from tests.accidents import parts
from tests.accidents.draws import EPOCH
from tests.accidents.entries import options


class Order(Sampler):
    """Shuffles as the script does. The trainers give it the epoch."""

    def __init__(self, site):
        self.site, self.epoch = site, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return parts.SAMPLES

    def __iter__(self):
        return iter(parts.order(self.site, self.epoch).tolist())


def _data(trace):
    features, labels = parts.samples(trace.site)
    return StackDataset(features=features, labels=labels)


def run_lightning(trace):
    draw, folder = trace.draw, trace.home.path.with_name("lightning")
    callback = for_lightning.P2PNodeCallback(trace.home.path, **options(trace))

    class Module(parts.Model, lightning.LightningModule):
        def training_step(self, batch):
            trace.reach(callback.network.round)
            return cross_entropy(self(batch["features"]), batch["labels"])

        def configure_optimizers(self):
            trace.watch(self, optimizer := parts.optimizer_of(draw, self))
            if (scheduler := parts.scheduler_of(draw, optimizer, trace.length)) is None:
                return optimizer
            return [optimizer], [{"scheduler": scheduler, "interval": "epoch" if parts.every(draw) > 1 else "step"}]

    model, saving = (
        Module(draw, trace),
        lightning.pytorch.callbacks.ModelCheckpoint(folder, "last", enable_version_counter=False),
    )
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    epochs = trace.planned // EPOCH  # Lightning skips batches if it resumes a run that `max_steps` has ended.
    trainer = lightning.Trainer(callbacks=[callback, saving], max_epochs=epochs, accelerator="cpu", **quiet)
    checkpoint = folder / "last.ckpt" if draw.has_checkpoint and trace.start else None
    trainer.fit(model, DataLoader(_data(trace), parts.BATCH, sampler=Order(trace.site)), ckpt_path=checkpoint)
    trace.finish(model, callback.network.result)


def run_transformers(trace):
    draw, model = trace.draw, parts.Model(trace.draw, trace)
    callback = for_transformers.P2PNodeCallback(trace.home.path, **options(trace))

    class Trainer(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return Order(trace.site)

        def compute_loss(self, model, inputs, **_):
            trace.reach(callback.network.round)
            return cross_entropy(model(inputs["features"]), inputs["labels"])

    arguments = transformers.TrainingArguments(
        str(trace.home.path.with_name("transformers")),
        max_steps=trace.planned,
        per_device_train_batch_size=parts.BATCH,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="epoch",
        logging_strategy="no",
        remove_unused_columns=False,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    trace.watch(model, optimizer := parts.optimizer_of(draw, model))
    optimizers = optimizer, parts.scheduler_of(draw, optimizer, trace.length)
    trainer = Trainer(model, arguments, train_dataset=_data(trace), optimizers=optimizers, callbacks=[callback])
    trainer.remove_callback(transformers.PrinterCallback)
    with closing(callback):
        trainer.train(resume_from_checkpoint=bool(draw.has_checkpoint and trace.start))
    trace.finish(model, callback.network.result)


RUNS = {"Lightning": run_lightning, "Transformers": run_transformers}
