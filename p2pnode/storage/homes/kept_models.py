"""Finds the files of a run's models, and checks each against the run's record before anything reads it.

Each is a file of weights by name, so reading one needs no code. No function here gives another model in place of one
that is missing or damaged.
"""

import hashlib
from pathlib import Path

import blake3

from p2pnode.config.site.home import RUN_FILES, Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.storage.homes.model_record import Model, ModelRecord, record_of
from p2pnode.storage.homes.run_files import NAMES, network_of, step_of
from p2pnode.system.access import require_access
from p2pnode.system.files import exists, is_file

_OF_THE_WHOLE_RUN = NAMES.data.name, NAMES.cohort.name, NAMES.fit.name


OTHER_MODEL = "restore it from a backup, or choose another model by --kept; `p2pnode runs` lists them"


def model_file(files: Home, step: int) -> Path:
    return files.kept / f"{step}.safetensors"


def file_digest(file: Path) -> str:
    """Returns the hash by which the record knows this file. It raises `OSError` if it cannot read it."""
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, blake3.blake3).hexdigest()  # type: ignore[type-var]


def damage(file: Path, model: Model) -> str | None:
    """Returns why this file is not the recorded model, or None if it is.

    Raises:
        ConfigError: This user may not read the file.
    """
    if not is_file(file):
        return "it is missing"
    try:
        is_sound = network_of(file) is not None if model.digest is None else file_digest(file) == model.digest
    except OSError as error:
        require_access(file, code="weights.unreadable")
        return error.strerror or str(error)
    return None if is_sound else "it is damaged, or not the model that the node has saved there"


def require_sound(file: Path, model: Model, remedy: str = OTHER_MODEL) -> None:
    """Raises `ConfigError` unless this file is the recorded model."""
    if (cause := damage(file, model)) is not None:
        raise ConfigError(f"{file}: {cause}", remedy=remedy, code="home.model-damaged")


def damaged_models(files: Home) -> list[Finding]:
    """Checks all models of a run, whose node may be running. Only the loss of the one that it has ended with is bad.

    Raises:
        ConfigError: The record is damaged, or this user may not read a model.
    """
    models = _recorded(files, record := record_of(files))
    causes = {file: damage(file, model) for file, model in models.items()}
    chosen = None if record.ending is None else record.ending.kept
    needed = files.model if chosen is None else model_file(files, chosen)
    return [
        Finding("models", "bad" if file == needed else "note", f"{file}: {causes[file]}", OTHER_MODEL)
        for file, model in _recorded(files, record_of(files)).items()  # The node may have dropped some meanwhile.
        if models.get(file) == model and causes[file]
    ]


def _recorded(files: Home, record: ModelRecord) -> dict[Path, Model]:
    steps = {*record.scores, None if record.ending is None else record.ending.kept}
    kept = {model_file(files, step): record.kept.get(step, Model()) for step in steps if step is not None}
    others = {files.model: record.final, files.sound_model: record.sound}
    return dict(sorted(kept.items())) | {file: model for file, model in others.items() if model is not None}


def checked_run(files: Home) -> Home:
    """Returns a view of a run in which a reader finds the model that the run has ended with, and no other.

    A run that has not ended keeps its checkpoint, which has a checksum of its own.

    Raises:
        ConfigError: That model or the record is missing or damaged.
    """
    record = record_of(files)
    ending, again = record.ending, f"start the node again to write it anew, or {OTHER_MODEL}"
    if ending is not None and ending.went_back:
        return with_kept_model(files, record, ending.round)
    if record.final is not None:
        require_sound(files.model, record.final, again)
        return files if ending is None else _without(files, NAMES.checkpoint.name)
    if ending is not None and step_of(files.checkpoint) not in (None, ending.round):
        raise ConfigError(
            f"{files.checkpoint}: it is of step {step_of(files.checkpoint)}, but the run has ended with {ending.round}",
            remedy=again,
            code="home.model-damaged",
        )
    return files


def _without(files: Home, name: str) -> RunHome:
    return RunHome(files.path, {**(files.places if isinstance(files, RunHome) else {}), name: files.kept / name})


def with_kept_model(files: Home, record: ModelRecord, step: int) -> RunHome:
    """Returns a view of a run as if it had ended with this kept model, and had left no checkpoint and no result.

    Raises:
        ConfigError: The file is missing or damaged.
    """
    return with_model(files, model_file(files, step), record.kept.get(step, Model()))


def with_model(files: Home, file: Path, model: Model) -> RunHome:
    """Does as `with_kept_model` for any file of this run's weights."""
    require_sound(file, model)
    places = {NAMES.model.name: file}
    if exists(ended := files.ended_genesis(network_of(file) or "")):  # The network has changed since.
        places[NAMES.genesis.name] = ended
    return view(files, places)


def view(files: Home, places: dict[str, Path]) -> RunHome:
    """Returns a view of a run that has only these of its models, and no result."""
    hidden = {name: files.kept / name for name in RUN_FILES if name not in _OF_THE_WHOLE_RUN}
    return RunHome(files.path, {**(files.places if isinstance(files, RunHome) else {}), **hidden, **places})
