"""Programs for `benchmarks.overhead.interfaces`: each job as a user writes it, with p2pnode and without.

    python -m benchmarks.support.interface_user JOB ARGUMENT…

A training uses p2pnode if `P2PNODE_HOME` is set. Each job imports only its own libraries, since imports count.
"""

import os
import sys
from contextlib import nullcontext
from importlib import import_module
from itertools import islice
from typing import Any

FEATURES, CLASSES, SAMPLES, BATCH, RATE = 48, 6, 4096, 32, 0.01
HOME = os.environ.get("P2PNODE_HOME")


def mlp(width: int) -> Any:  # noqa: ANN401  torch is imported late
    from torch import nn

    layers = nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
    return nn.Sequential(*layers)


def small() -> Any:  # noqa: ANN401
    return mlp(40)


def large() -> Any:  # noqa: ANN401
    return mlp(1400)


def train(way: str, size: str, length: str) -> None:
    """Trains the model of this size for so many steps of SGD."""
    import torch
    from torch.nn.functional import cross_entropy
    from torch.utils.data import DataLoader, TensorDataset

    torch.manual_seed(0)
    model, steps, features = {"small": small, "large": large}[size](), int(length), torch.randn(SAMPLES, FEATURES)
    data = TensorDataset(features, features[:, :CLASSES].argmax(1))
    if HOME and way in ("fit", "privacy"):
        test = torch.randn(256, FEATURES)
        import_module("p2pnode").fit(model, data, cross_entropy, HOME, test=(test, test[:, :CLASSES].argmax(1)))
        return
    optimizer, loader = torch.optim.SGD(model.parameters(), RATE, momentum=0.9), DataLoader(data, BATCH, shuffle=True)
    if way in ("lightning", "transformers"):
        callbacks = [import_module(f"p2pnode.integrations.{way}").P2PNodeCallback()] if HOME else []
        (_lightning if way == "lightning" else _transformers)(model, optimizer, loader, steps, callbacks)
        return
    if way == "privacy":  # Ghost clipping is the fastest mode of Opacus for the large model.
        model, optimizer, cross_entropy, loader = (
            import_module("opacus")
            .PrivacyEngine()
            .make_private_with_epsilon(
                module=model,
                optimizer=optimizer,
                criterion=torch.nn.CrossEntropyLoss(),
                data_loader=loader,
                target_epsilon=3,
                target_delta=1e-5,
                epochs=-(-steps // len(loader)),
                max_grad_norm=1.0,
                grad_sample_mode="ghost",
            )
        )
    with import_module("p2pnode").attach(model, optimizer, steps=steps) if HOME else nullcontext():
        while steps:
            for x, y in islice(loader, steps):
                steps -= 1
                optimizer.zero_grad()
                cross_entropy(model(x), y).backward()  # type: ignore[no-untyped-call]
                optimizer.step()


def _lightning(model: Any, optimizer: Any, loader: Any, steps: int, callbacks: list[Any]) -> None:  # noqa: ANN401
    import lightning
    from torch.nn.functional import cross_entropy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = model

        def training_step(self, batch: Any) -> Any:  # noqa: ANN401
            return cross_entropy(self.layers(batch[0]), batch[1])

        def configure_optimizers(self) -> Any:  # noqa: ANN401
            return optimizer

    quiet: dict[str, Any] = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    lightning.Trainer(max_steps=steps, callbacks=callbacks, **quiet).fit(Module(), loader)


def _transformers(model: Any, optimizer: Any, loader: Any, steps: int, callbacks: list[Any]) -> None:  # noqa: ANN401
    from torch import nn
    from transformers import Trainer, TrainingArguments

    class Module(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = model

        def forward(self, x: Any, labels: Any) -> dict[str, Any]:  # noqa: ANN401
            return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}

    options = TrainingArguments("trainer", max_steps=steps, per_device_train_batch_size=BATCH, save_strategy="no")
    rows = [{"x": x, "labels": y} for x, y in loader.dataset]
    Trainer(Module(), options, train_dataset=rows, callbacks=callbacks, optimizers=(optimizer, None)).train()


def describe(*files: str) -> None:
    import pandas as pd

    sys.stdout.write(str(pd.concat(map(pd.read_csv, files)).describe(include="all")))


def regress(*files: str) -> None:
    """Fits a logistic regression on the pooled tables, and saves it and its predictions for the test rows."""
    import joblib
    import pandas as pd
    from sklearn import compose, impute, linear_model, model_selection, pipeline, preprocessing

    rows, test = model_selection.train_test_split(pd.concat(map(pd.read_csv, files)), random_state=0)
    outcome = rows.pop("outcome")
    numbers = pipeline.make_pipeline(impute.SimpleImputer(), preprocessing.StandardScaler())
    columns = compose.make_column_transformer(
        (numbers, [*rows.select_dtypes("number")]), remainder=preprocessing.OneHotEncoder()
    )
    model = pipeline.make_pipeline(columns, linear_model.LogisticRegression()).fit(rows, outcome)
    joblib.dump(model, "model.joblib")
    pd.DataFrame({"outcome": test.pop("outcome"), "risk": model.predict_proba(test)[:, 1]}).to_csv("test.csv")


def predict(file: str) -> None:
    import joblib
    import pandas as pd

    model = joblib.load("model.joblib")
    risks = model.predict_proba(pd.read_csv(file).drop(columns="outcome"))
    pd.DataFrame(risks.round(3)).assign(predicted=model.classes_[risks.argmax(1)]).to_csv(sys.stdout)


def report() -> None:
    import pandas as pd
    from sklearn.metrics import RocCurveDisplay

    test = pd.read_csv("test.csv")
    RocCurveDisplay.from_predictions(test["outcome"] == "yes", test["risk"]).figure_.savefig("roc.svg")


def export(file: str) -> None:
    from safetensors.numpy import load_file, save_file

    save_file(load_file(file), "plain.safetensors")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
