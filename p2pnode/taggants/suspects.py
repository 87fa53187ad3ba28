"""Audits models in files, homes and services."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypedDict

from torch import Tensor, nn

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.export.trained_model import load_from_file, load_from_home
from p2pnode.extensions.user_code import describe_error, import_object, is_code_reference, user_code_errors
from p2pnode.taggants.audit import audit
from p2pnode.taggants.keys import Keys, commitment
from p2pnode.training.datasets.batches import call
from p2pnode.training.parameters.methods import set_mode

Answer = Callable[[Tensor], Tensor]


class AuditJson(TypedDict):
    """The fields of one model's `Audit`, and its `p` as `audit_models` has corrected it."""

    model: str
    hits: int
    keys: int
    p: float
    corrected: float


class AuditsJson(TypedDict):
    """What `taggants audit --json` prints."""

    commitment: str
    models: list[AuditJson]


def audit_models(models: Sequence[str], keys: Path, task: str | None, data_dir: Path | None) -> AuditsJson:
    """Audit each model; see `load_suspect`. Whoever asks many models finds many hits somewhere, by chance alone. So
    `corrected` is the probability of such a `p` in any of them, by Bonferroni's bound.

    Raises:
        ConfigError: if the keys or a model are missing, or the keys belong to other data.
    """
    own = Keys.read(keys)
    rows: list[AuditJson] = []
    for text in models:
        found = audit(own, load_suspect(text, task, data_dir))
        corrected = min(1.0, len(models) * found.p)
        rows.append({"model": text, "hits": found.hits, "keys": found.keys, "p": found.p, "corrected": corrected})
    return {"commitment": commitment(keys), "models": rows}


def load_suspect(text: str, task: str | None, data_dir: Path | None) -> Answer:
    """The answers of a model, for `audit`.

    Args:
        text: a node's home, a safetensors file, or the user's own function of the features, as FILE.py:NAME.
        task, data_dir: of a safetensors file; see `load_from_file`.

    Raises:
        ConfigError: if there is no such model.
    """
    if is_code_reference(text):
        service: object = import_object(text, "model")
        if not callable(service):
            raise ConfigError(
                f"{text}: a {type(service).__name__}",
                remedy="name a function (features) → classes",
                code="taggants.suspect-not-callable",
            )
        return _explained(service, text)
    path = Path(text)
    found = load_from_home(Home(path), task) if path.is_dir() else load_from_file(path, task, data_dir, "auto")
    module = set_mode(found.trainer.module, training=False)
    like = next(nn.Module.parameters(module))  # on its device, and of its dtype
    return _explained(lambda features: call(module, features.to(like)), text)


def _explained(ask: Answer, text: str) -> Answer:
    """The same answers. An exception of any kind becomes a ConfigError that names the model."""

    def answer(features: Tensor) -> Tensor:
        try:
            with user_code_errors():
                return ask(features)
        except Exception as error:
            raise ConfigError(
                f"{text}: it fails for features of shape {tuple(features.shape)}, as the signed data have them: "
                f"{describe_error(error)}",
                remedy="name a model for such data, or fix it",
                code="taggants.suspect-failed",
            ) from error

    return answer
