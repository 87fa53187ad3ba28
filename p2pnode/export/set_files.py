"""Finds the models that each leave one site out beside an exported model, and checks that they make one whole set.

The set of `model.safetensors` is the folder `model.safetensors.leave-one-out`. It has a file `without-NAME.safetensors`
for each member, with its certificate. The set of a folder for `from_pretrained` has a folder `without-NAME` instead.

This module reads what the files say of themselves, and so it finds mistakes, but no forgery. `checked_set` verifies the
signatures. The module needs no torch.
"""

import shutil
from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open

from p2pnode.errors import ConfigError, disk_errors
from p2pnode.node.final_weights.set_labels import SetLabel
from p2pnode.sitedata.wording import listed
from p2pnode.system.access import require_access
from p2pnode.system.files import exists

_PREFIX, _SUFFIX = "without-", ".safetensors"

_IN_A_FOLDER = ("model.safetensors", "adapter_model.safetensors")

AGAIN = "export the model again at a site that has finished all runs, and copy its folder .leave-one-out with it"


def set_beside(model: Path) -> Path:
    """Returns the folder for the set of an exported file or folder. It may not exist."""
    model = model.resolve() if model.name in ("", "..") else model
    return model.with_name(f"{model.name}.leave-one-out")


def model_without(model: Path, member: str) -> Path:
    """Returns where the set of this model has the model without a member. It has the same form, file or folder."""
    return set_beside(model) / f"{_PREFIX}{member}{'' if model.is_dir() else _SUFFIX}"


def models_beside(model: Path) -> list[Path]:
    """Returns all files and folders in the set of this model that are named like a model without a member."""
    return [path for path in _entries(model) if path.suffix == _SUFFIX or path.is_dir()]


def remove_set(model: Path) -> None:
    """Deletes the set beside a model. Other files in the set's folder stay, and so does the target of a link."""
    folder = set_beside(model)
    with disk_errors(folder):
        if folder.is_symlink():
            folder.unlink()
        for path in _entries(model):
            remove(path)
        if folder.is_dir() and not any(folder.iterdir()):
            folder.rmdir()


def remove(path: Path) -> None:
    """Deletes one file or folder of a set, if it exists."""
    with disk_errors(path):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _entries(model: Path) -> list[Path]:
    folder = set_beside(model)
    with disk_errors(folder):
        return sorted(path for path in folder.iterdir() if path.name.startswith(_PREFIX)) if folder.is_dir() else []


def weights_in(model: Path) -> Path:
    """Returns the file with the weights of an export, which is the export itself unless it is a folder."""
    if not model.is_dir():
        return model
    return next((model / name for name in _IN_A_FOLDER if exists(model / name)), model / _IN_A_FOLDER[0])


@dataclass(frozen=True)
class ModelSet:
    """A ModelSet lists the models that lie beside a main model, and that each say they leave one of its sites out.

    Args:
        main: the export of the network's model.
        members: the names of all members of the main run's last network.
        without: the export of the model without each member, by that member's name, as far as they exist.
    """

    main: Path
    members: list[str]
    without: dict[str, Path]

    @property
    def gap(self) -> ConfigError | None:
        """Returns the error that says which models are missing, or None if the set is complete."""
        if not (missing := [name for name in self.members if name not in self.without]):
            return None
        return ConfigError(
            f"{set_beside(self.main)} has {len(self.without)} of the {len(self.members)} models that each leave a site "
            f"out. It lacks the model without each of these sites: {listed(missing)}",
            remedy=AGAIN,
            code="set.incomplete",
        )


def find_set(model: Path) -> ModelSet | None:
    """Returns the set of an exported model, which may be incomplete. It returns None if the model has none.

    Raises:
        ConfigError: if a file is damaged, has another file's name, or belongs to another model.
    """
    metadata, found = _metadata(model), models_beside(model)
    own = SetLabel.of(metadata, model)
    if own is not None and own.left_out is not None:
        if found:
            raise _false(model, f"it is the model without {own.left_out}, but lies in the place of the network's")
        return None
    members, paths = own and own.leave_one_out, {}
    for path in found:
        label = SetLabel.of(_metadata(path), path)
        if label is None or label.left_out is None:
            raise _false(path, "it leaves no site out")
        members = members or label.leave_one_out
        if (label.main, label.leave_one_out) != (metadata.get("network"), members):
            raise _false(path, f"it belongs to another model than {model}")
        if path != (place := model_without(model, label.left_out)):
            raise _false(path, f"it is the model without {label.left_out}, whose place is {place.name}")
        paths[label.left_out] = path
    return ModelSet(model, members, {name: paths[name] for name in members if name in paths}) if members else None


def label_of(model: Path) -> SetLabel | None:
    """Returns what an exported file or folder says of its set, or None if it says nothing.

    Raises:
        ConfigError: if its weights are missing or damaged.
    """
    return SetLabel.of(_metadata(model), model)


def _metadata(model: Path) -> dict[str, str]:
    file = weights_in(model)
    cause = "there is no such file"
    try:
        if file.is_file():  # Opening a pipe would wait for ever.
            with safe_open(file, framework="numpy") as opened:
                return opened.metadata() or {}
    except (OSError, SafetensorError, ValueError) as error:
        require_access(file, code="file.unreadable")
        cause = repr(str(error)[:200])
    raise ConfigError(
        f"{file}: not a model's file ({cause})",
        remedy="copy it again, or let `p2pnode export` write it",
        code="model.not-a-model-file",
    )


def _false(path: Path, cause: str) -> ConfigError:
    return ConfigError(f"{path}: {cause}", remedy=AGAIN, code="set.wrong-model")
