"""Where the next experiment begins: `next propose --continue` or `--kept`, and how an owner recognises such an offer.

The file of initial weights follows from a run's trained model and its own initial weights, without any code. So each
site can make the same bytes, and compare their digest with an offer before it downloads or imports anything.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

import blake3
import typer

from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.draft.drafting import Draft
from p2pnode.cli.draft.start_file import ANEW, Misfit, misfits, trained_on
from p2pnode.cli.failures import failure_of, warn_of_verdicts
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.node.endings.record import read_record
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.repetition import has_only_masks, require_same_sum
from p2pnode.sitedata.statistics import Scaler
from p2pnode.storage.homes.default_run import default_run
from p2pnode.storage.homes.kept_models import with_kept_model
from p2pnode.storage.homes.model_record import ModelRecord, best_round, ending_of
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.storage.start_file import StartFile, write_parts
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted
from p2pnode.training.tasks import registry

if TYPE_CHECKING:
    from torch import Tensor

Continue = Annotated[
    bool, typer.Option("--continue", help="Begin with this home's last certified model, such as after new rows.")
]

FromKept = Annotated[
    str | None,
    typer.Option("--kept", metavar="STEP|best", help="Begin with a kept model; `runs` lists them."),
]

_WITHOUT = "leave out --continue"


@dataclass(frozen=True)
class Certified:
    """A model that a run has ended with. `files` has it, and its certificate. `extended`: the run then went on."""

    number: int
    files: Home
    genesis: Genesis
    extended: bool = False

    option: ClassVar[str] = "--continue"

    @property
    def name(self) -> str:
        return f"the certified model of run {self.number}"

    @property
    def trained_on_in(self) -> int | None:
        """The step in which the sites may have sent updates from this model, or None if they have sent none."""
        chosen, steps = best_round(self.files), self.genesis.training.steps
        if chosen is not None and chosen < steps:
            return chosen
        return steps if self.extended or (chosen is None and self.genesis.keep_best) else None

    def start(self, *, marked: bool = True, with_data: bool = False) -> Iterator[bytes | memoryview]:
        """The initial weights of a run that continues it, piece by piece.

        They have the form of this run's own, whose constants outside the `state_dict` stay.

        Args:
            marked: False gives the bytes that `--start` makes of an export.
            with_data: also state the schema and the statistics, as an export does.

        Raises:
            P2PNodeError: if the certificate does not prove all its weights.
        """
        from p2pnode.training.parameters import weights

        own = self._own_weights()
        tensors, metadata = weights.read(self.files.model, as_stored=True)
        about = {"task": self.genesis.training.task}
        about |= {weights.CONTINUES: self.genesis.network.hex()} if marked else {}
        about |= {"data": metadata["data"]} if with_data and "data" in metadata else {}
        has_start = self.genesis.training.model is not None and exists(self.files.start)
        form = weights.read(self.files.start, as_stored=True) if has_start else (tensors, metadata)
        return weights.in_form_of(*form, weights.plain_names(tensors) | own, about, self.files.model)

    def _own_weights(self) -> dict[str, Tensor]:
        """Returns the initial values of the weights that must not leave this site. A certified model must have none."""
        from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model

        try:
            own = verify_model(self.files.model, self.genesis, self.files.model_certificate).uncovered
        except NotCertified as error:
            raise ConfigError(
                f"--continue: {self.files.model_certificate} does not prove the model: {error.text}",
                remedy="let another member propose",
                code="continue.model-not-certified",
            ) from error
        if own:
            raise ConfigError(
                f"--continue: in run {self.number}, each site has its own {own[0]}, which no next run inherits",
                remedy="give --start a file from `p2pnode export` in its place, and let each site's code load the "
                "personal layers from its own export",
                code="continue.personal-weights",
            )
        return {}

    def difference(self, training: Training) -> Misfit | None:
        """Return why these weights would compute another function under these training settings, or None."""
        from p2pnode.training.parameters.model_settings import same_outputs
        from p2pnode.training.tasks.user_task import same_task

        before, (schema, scaler) = self.genesis.training, trained_on(self.files.model)
        if not same_task(before.task, training.task):
            return Misfit(f"it is of {before.task}, not of {training.task}", "keep that task")
        if before.model and training.model and not same_outputs(before.model.meaning, training.model.meaning):
            return Misfit("its settings, such as the names of its labels, have changed", "keep them")
        if misfit := next(misfits(schema, training.data or DataSchema()), None):
            return misfit
        if _stated_scaler(training) != scaler:
            return Misfit("the network would scale its columns in another way", "keep the statistics as they were")
        return None


@dataclass(frozen=True, kw_only=True)
class Kept(Certified):
    """A model that the home has kept on the way. Nobody has signed it. `own` is as in `ModelRecord`."""

    step: int
    own: Sequence[str]

    option: ClassVar[str] = "--kept"

    @classmethod
    def of(cls, run: Run, index: ModelRecord, step: int) -> Kept:
        files = with_kept_model(run.files, index, step)
        if index.own is None:
            raise ConfigError(
                f"--kept {step}: without {run.files.model_record}, it is unknown which weights must stay at this site",
                remedy="restore that file, or start the node again, which writes it anew",
                code="continue.personal-weights",
            )
        went_on = run.genesis is None or step < run.genesis.training.steps
        return cls(run.number, files, Genesis.load(files.genesis), extended=went_on, step=step, own=index.own)

    @property
    def name(self) -> str:
        return f"the model after {self.step} steps of run {self.number}"

    @property
    def trained_on_in(self) -> int | None:
        return self.step if self.extended else None

    def _own_weights(self) -> dict[str, Tensor]:
        from p2pnode.training.parameters.personal import is_personal
        from p2pnode.training.parameters.start_weights import Start

        initial = Start(self.files)
        own = [name for name in self.own if not (initial and is_personal(name, self.genesis.training.personal))]
        # If the home has all initial weights, a name that they lack is of a frozen base, which is not offered.
        if (lacking := [name for name in own if name not in initial]) and (initial.lacks_public or not initial):
            raise ConfigError(
                f"--kept: this site's own {lacking[0]} would leave it, since the home lacks its initial value",
                remedy="let another member propose",
                code="continue.personal-weights",
            )
        return {name: initial[name] for name in self.own if name in initial}


def _last_run(home: Home) -> Run | None:
    """Returns the run that the node ran last, or the main run if that one leaves a site out."""
    runs, number = Runs(home), default_run(home)
    return runs.present if number is None else runs.numbered(number)


def _kept_models(home: Home) -> Iterator[Kept]:
    """Those of the last run. A new site has none, and a damaged file vouches for nothing."""
    with suppress(ConfigError):
        if exists(home.key) and (run := _last_run(home)) is not None:
            for step in (index := ModelRecord.load(run.files)).scores:
                with suppress(ConfigError):
                    yield Kept.of(run, index, step)


def certified_models(home: Home) -> Iterator[Certified]:
    """Those of a home, the latest first. A run that has got more steps keeps the one that it had.

    The model of a run that leaves a site out is not the network's, and so is not among them.
    """
    for run in sorted(Runs(home).all, key=lambda run: (run.present, run.number), reverse=True):
        for files in () if run.entry.deleted else (run.files, *reversed(run.earlier_ends().values())):
            genesis = run.genesis if files is run.files else Genesis.load(files.genesis)
            if genesis and not genesis.left_out and exists(files.model) and exists(files.model_certificate):
                yield Certified(run.number, files, genesis, extended=files is not run.files)


def trained_start(home: Home, chosen: Choices, *, continued: bool, kept: str | None) -> Certified | None:
    """Returns the model that `--continue` or `--kept` chooses, or None without these options.

    Raises:
        ConfigError: if the home has no such model, or another option chooses the initial weights.
    """
    if kept is None and not continued:
        return None
    _require_no_other_start(chosen, Certified.option if kept is None else Kept.option)
    if kept is None:
        return _to_continue(home)
    run = _last_run(home)
    index = ModelRecord() if run is None else ModelRecord.load(run.files)
    step = index.chosen(kept)
    assert run is not None
    if index.own:
        text = f"weights that are not exchanged, such as {index.own[0]}, begin with their initial values again"
        print_notes(text)
    return Kept.of(run, index, step)


def draft_next(
    home: Home,
    present: Genesis,
    chosen: Choices,
    script: Sequence[str],
    folder: Path,
    draft: Callable[[Choices], Draft],
    *,
    model: Certified | None,
    same_task: bool,
) -> tuple[Choices, Draft]:
    """The choices with the next experiment's initial weights, and its draft.

    Args:
        folder: for scratch files.
        model: as from `trained_start`.
        same_task: whether the options leave the task as it is.

    Raises:
        ConfigError: as `draft`; or if this experiment cannot continue the model.
    """
    if model is None:
        if chosen.start is None and same_task and not script:
            chosen |= {"start": _inherited_start(home, present, chosen.task)}
        return chosen, draft(chosen)
    file, without = folder / "trained.safetensors", f"leave out {model.option}"
    write_parts(file, model.start(with_data=True))
    chosen, named = chosen | {"start": file}, f"{model.option}: the model of run {model.number}"
    try:
        drafted = draft(chosen)
    except ConfigError as error:
        if str(file) not in error.text:
            raise
        raise _without_file(error, file, named, without) from error
    if difference := model.difference(check(Training, drafted.values["training"], "settings")):
        raise ConfigError(
            f"{named}: {difference.text}", remedy=f"{difference.remedy}, or {without}", code="continue.other-model"
        )
    assert drafted.spec is not None
    print_status("[bold]continues[/]", model.name)
    return chosen, replace(drafted, spec=replace(drafted.spec, start=StartFile.of(model.start(), folder)))


def _without_file(error: ConfigError, file: Path, named: str, without: str) -> ConfigError:
    """Reword an error about `--start FILE` for a user who has never seen this scratch file."""
    error = error.reworded(error.text.replace(str(file), named))
    if error.code == "weights.do-not-fit":
        return error.reworded(error.text, f"keep it, or {without}")
    return error.reworded(error.text, error.remedy.replace(str(file), named).replace(ANEW, without))


def is_continued(start: Path) -> bool:
    """Whether `--continue` or `--kept` made these initial weights."""
    from p2pnode.training.parameters import weights

    return exists(start) and weights.CONTINUES in weights.read_metadata(start)


def start_notes(home: Home, terms: Terms) -> list[Finding]:
    """What a site's owner should know of an offer's initial weights. It also calls `guard_first_sum`."""
    guard_first_sum(home, terms)
    draft = terms.draft
    if draft.training.model is None:
        return []
    models = list(certified_models(home)) if exists(home.key) else []
    if (own := next((model for model in models if _is_offered(model, terms)), None)) is not None:
        later = f", though run {models[0].number} has a later one" * (own is not models[0])
        text = f"this continues the certified model of run {own.number}{later}"
        found = Finding("start.certified", "good", text)
        if (failure := failure_of(own.files)) is not None:
            text = f"{text}. That run has failed: {Finding.of('run.failed', 'bad', failure).text}"
            found = Finding("start.certified", "note", text, f"unless that model is sound, propose anew and {_WITHOUT}")
        return [found]
    if (kept := next((model for model in _kept_models(home) if _is_offered(model, terms)), None)) is not None:
        text = f"this continues {kept.name}, which this home has kept too"
        return [Finding("start.kept", "good", text)]
    if not draft.recipe.secure_aggregation:
        return []
    return [
        Finding(
            "start.chosen",
            "note",
            "the proposer chose the initial weights, and they are no certified model of this home. Crafted weights can "
            "defeat the masks, by making a sum show one site's samples",
            "agree only if you trust where they come from",
        )
    ]


def guard_first_sum(home: Home, terms: Terms) -> None:
    """Calls `require_same_sum` if a masked run begins with a model from which an earlier run has trained on."""
    if terms.draft.training.model is not None and has_only_masks(terms.draft) and exists(home.key):
        for model in chain(certified_models(home), _kept_models(home)):
            if (step := model.trained_on_in) is not None and _is_offered(model, terms):
                require_same_sum(home, model.genesis, step, terms.draft)


def _is_offered(model: Certified, terms: Terms) -> bool:
    try:
        return model.difference(terms.draft.training) is None and any(
            _digest(model.start(marked=marked)) == terms.start_digest for marked in (True, False)
        )
    except P2PNodeError:  # a damaged or personal model vouches for nothing
        return False


def _digest(parts: Iterable[bytes | memoryview]) -> str:
    digest = blake3.blake3()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


def _require_no_other_start(chosen: Choices, option: str) -> None:
    if chosen.start is not None:
        raise ConfigError(
            f"{option}: --start names other initial weights",
            remedy="leave out one of the two",
            code="continue.with-start",
        )
    if chosen.public_weights:
        raise ConfigError(
            f"{option}: a trained model is in no pretrained files",
            remedy="leave out --public-weights",
            code="continue.with-public-weights",
        )


def _to_continue(home: Home) -> Certified:
    _require_certified_files(_last_run(home))
    if (model := next(certified_models(home), None)) is None:
        raise ConfigError(
            f"--continue: {home.path} has no certified model",
            remedy="finish a run of consensus or with --certify; or let a member that has the model propose; or give "
            "--kept best, or --start a file from `p2pnode export`",
            code="continue.no-certified-model",
        )
    # A run judges its model against its initial one, so it would not notice that both are ruined.
    if failure := failure_of(model.files):
        raise ConfigError(
            f"--continue: run {model.number} has failed: {Finding.of('run.failed', 'bad', failure).text}",
            remedy=f"{_WITHOUT}. To keep earlier training, give --kept best. Or give --start that run's "
            f"{model.files.sound_model.name}, if it has one, or a file from "
            f"`p2pnode export {quoted(home.path)} FILE --run NUMBER`",
            code="continue.failed-run",
        )
    if (ending := ending_of(model.files)) is not None and (ending.went_back or ending.is_ruined):
        raise ConfigError(
            f"--continue: this site has found the certified model of run {model.number} ruined",
            remedy="give --kept best in its place",
            code="continue.failed-run",
        )
    warn_of_verdicts(model.files)
    return model


def _require_certified_files(run: Run | None) -> None:
    """An earlier run's model must not take the place of one that the home has lost."""
    if run and run.genesis and run.genesis.ends_certified and read_record(run.files).state == "finished":
        for file in run.files.model, run.files.model_certificate:
            if not exists(file):
                raise ConfigError(
                    f"--continue: {file} is missing",
                    remedy="start the node again to write it anew, or let another member propose",
                    code="continue.model-not-certified",
                )


def _inherited_start(home: Home, present: Genesis, task: str) -> Path | None:
    """A built-in task keeps a file that `--start` gave. Nothing keeps a model that the present run only continued."""
    training = present.training
    if training.model is None:
        return None
    if training.scaling is not None or is_continued(home.start):
        print_notes("this run begins untrained. To begin with the last model, add --continue")
    elif task in registry.known() and not _is_drawn(home.start):
        print_notes("this run begins with the same initial weights as the present one")
        return home.start
    return None


def _is_drawn(start: Path) -> bool:
    from p2pnode.training.parameters import weights

    return exists(start) and weights.DRAWN in weights.read_metadata(start)


def _stated_scaler(training: Training) -> Scaler | None:
    """Empty if the data are used as they are; None if the sites have yet to agree."""
    if training.scaling is not None:
        return Scaler(training.scaling.centre, training.scaling.scale)
    if training.opens or training.is_of_tables:  # without a scaling, tables ignore initial weights
        return None
    return Scaler.of_schema(training.data) if training.data and training.data.statistics else Scaler((), ())
