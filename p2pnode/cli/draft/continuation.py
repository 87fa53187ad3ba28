"""Where the next experiment begins: `next propose --continue`, and how an owner recognises such an offer.

The file of initial weights follows from a run's certified model and its own initial weights, without any code. So each
site can make the same bytes, and compare their digest with an offer before it downloads or imports anything.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Annotated

import blake3
import typer

from p2pnode.cli.console import print_status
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
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.repetition import has_only_masks, later_round
from p2pnode.sitedata.statistics import Scaler
from p2pnode.storage.homes import run_files
from p2pnode.storage.homes.best_round import best_round
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.start_file import StartFile, write_parts
from p2pnode.training.tasks import registry

Continue = Annotated[
    bool, typer.Option("--continue", help="Begin with this home's last certified model, such as after new rows.")
]

_CONTINUES = "continues"
"""In the metadata of initial weights: the network whose model they are."""

_WITHOUT = "leave out --continue"


@dataclass(frozen=True)
class Certified:
    """A model that a run has ended with. `files` has it, and its certificate. `extended`: the run then went on."""

    number: int
    files: Home
    genesis: Genesis
    extended: bool = False

    @property
    def began_a_round(self) -> bool:
        """Whether the sites may have sent updates from this model."""
        if self.extended or not self.genesis.keep_best:
            return self.extended
        return (best_round(run_files.about(self.files.result)) or 0) < self.genesis.training.steps

    def start(self, *, marked: bool = True, with_data: bool = False) -> Iterator[bytes | memoryview]:
        """The initial weights of a run that continues it, piece by piece.

        They have the form of this run's own, whose constants outside the `state_dict` stay.

        Args:
            marked: False gives the bytes that `--start` makes of an export.
            with_data: also state the schema and the statistics, as an export does.

        Raises:
            P2PNodeError: if the certificate does not prove all its weights.
        """
        from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model
        from p2pnode.training.parameters import weights

        try:
            own = verify_model(self.files.model, self.genesis, self.files.model_certificate).uncovered
        except NotCertified as error:
            raise ConfigError(
                f"--continue: {error.text}",
                remedy="let another member propose",
                code="continue.model-not-certified",
            ) from error
        if own:
            raise ConfigError(
                f"--continue: in run {self.number}, each site has its own {own[0]}, which would leave this site and "
                "replace the others'",
                remedy=_WITHOUT,
                code="continue.personal-weights",
            )
        tensors, metadata = weights.read(self.files.model, as_stored=True)
        about = {"task": self.genesis.training.task}
        about |= {_CONTINUES: self.genesis.network.hex()} if marked else {}
        about |= {"data": metadata["data"]} if with_data and "data" in metadata else {}
        has_start = self.genesis.training.model is not None and self.files.start.exists()
        form = weights.read(self.files.start, as_stored=True) if has_start else (tensors, metadata)
        return weights.in_form_of(*form, tensors, about, self.files.model)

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


def certified_models(home: Home) -> Iterator[Certified]:
    """Those of a home, the latest first. A run that has got more steps keeps the one that it had.

    The model of a run that leaves a site out is not the network's, and so is not among them.
    """
    for run in sorted(Runs(home).all, key=lambda run: (run.present, run.number), reverse=True):
        for files in () if run.entry.deleted else (run.files, *reversed(run.earlier_ends().values())):
            genesis = run.genesis if files is run.files else Genesis.load(files.genesis)
            if genesis and not genesis.left_out and files.model.exists() and files.model_certificate.exists():
                yield Certified(run.number, files, genesis, extended=files is not run.files)


def draft_next(
    home: Home,
    present: Genesis,
    chosen: Choices,
    script: Sequence[str],
    folder: Path,
    draft: Callable[[Choices], Draft],
    *,
    continued: bool,
    same_task: bool,
) -> tuple[Choices, Draft]:
    """The choices with the next experiment's initial weights, and its draft.

    Args:
        folder: for scratch files.
        same_task: whether the options leave the task as it is.

    Raises:
        ConfigError: as `draft`; or if the home has no model that this experiment can continue.
    """
    if not continued:
        if chosen.start is None and same_task and not script:
            chosen |= {"start": _inherited_start(home, present, chosen.task)}
        return chosen, draft(chosen)
    model, file = _to_continue(home, chosen, script), folder / "certified.safetensors"
    write_parts(file, model.start(with_data=True))
    chosen, named = chosen | {"start": file}, f"--continue: the model of run {model.number}"
    try:
        drafted = draft(chosen)
    except ConfigError as error:
        if str(file) not in error.text:
            raise
        raise _without_file(error, file, named) from error
    if difference := model.difference(check(Training, drafted.values["training"], "settings")):
        raise ConfigError(
            f"{named}: {difference.text}", remedy=f"{difference.remedy}, or {_WITHOUT}", code="continue.other-model"
        )
    assert drafted.spec is not None
    print_status("[bold]continues[/]", f"the certified model of run {model.number}")
    return chosen, replace(drafted, spec=replace(drafted.spec, start=StartFile.of(model.start(), folder)))


def _without_file(error: ConfigError, file: Path, named: str) -> ConfigError:
    """Reword an error about `--start FILE` for a user who gave `--continue`, and has never seen this scratch file."""
    error = error.reworded(error.text.replace(str(file), named))
    if error.code == "weights.do-not-fit":
        return error.reworded(error.text, f"keep it, or {_WITHOUT}")
    return error.reworded(error.text, error.remedy.replace(str(file), named).replace(ANEW, _WITHOUT))


def is_continued(start: Path) -> bool:
    """Whether `--continue` made these initial weights."""
    from p2pnode.training.parameters import weights

    return start.exists() and _CONTINUES in weights.read_metadata(start)


def start_notes(home: Home, terms: Terms) -> list[Finding]:
    """What a site's owner should know of an offer's initial weights."""
    draft = terms.draft
    if draft.training.model is None:
        return []
    models = list(certified_models(home)) if home.key.exists() else []
    if (own := next((model for model in models if _is_offered(model, terms)), None)) is not None:
        later = f", though run {models[0].number} has a later one" * (own is not models[0])
        text = f"this continues the certified model of run {own.number}{later}"
        found = Finding("start.certified", "good", text)
        if (failure := failure_of(own.files)) is not None:
            text = f"{text}. That run has failed: {Finding.of('run.failed', 'bad', failure).text}"
            found = Finding("start.certified", "note", text, f"unless that model is sound, propose anew and {_WITHOUT}")
        return [found, *repetition_notes(home, terms)]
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


def repetition_notes(home: Home, terms: Terms) -> list[Finding]:
    """A note if a masked run begins with a certified model that was not the last of its run."""
    if terms.draft.training.model is None or not has_only_masks(terms.draft):
        return []
    repeated = (model for model in certified_models(home) if model.began_a_round and _is_offered(model, terms))
    return [later_round(model.number) for model in islice(repeated, 1)]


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


def _to_continue(home: Home, chosen: Choices, script: Sequence[str]) -> Certified:
    if chosen.start is not None:
        raise ConfigError(
            "--continue: --start names other initial weights",
            remedy="leave out one of the two",
            code="continue.with-start",
        )
    if chosen.public_weights:
        raise ConfigError(
            "--continue: a trained model is in no pretrained files",
            remedy="leave out --public-weights",
            code="continue.with-public-weights",
        )
    if script:
        raise ConfigError(
            "--continue: a script makes its own initial weights, and may copy them before it trains",
            remedy=f"run `p2pnode export {home.path} FILE`, let the script load FILE into its model, and {_WITHOUT}",
            code="continue.with-script",
        )
    if (model := next(certified_models(home), None)) is None:
        raise ConfigError(
            f"--continue: {home.path} has no certified model",
            remedy="finish a run of consensus or with --certify; or let a member that has the model propose; or give "
            "--start a file from `p2pnode export`",
            code="continue.no-certified-model",
        )
    # A run judges its model against its initial one, so it would not notice that both are ruined.
    if failure := failure_of(model.files):
        raise ConfigError(
            f"--continue: run {model.number} has failed: {Finding.of('run.failed', 'bad', failure).text}",
            remedy=f"{_WITHOUT}. To keep earlier training, give --start that run's {model.files.sound_model.name}, "
            f"if it has one, or a file from `p2pnode export {home.path} FILE --run NUMBER`",
            code="continue.failed-run",
        )
    warn_of_verdicts(model.files)
    return model


def _inherited_start(home: Home, present: Genesis, task: str) -> Path | None:
    """A built-in task keeps a file that `--start` gave. Nothing keeps a model that the present run only continued."""
    training = present.training
    if training.model is None:
        return None
    if training.scaling is not None or is_continued(home.start):
        print_status("[yellow]note[/]", "this run begins untrained. To begin with the last model, add --continue")
    elif task in registry.known() and not _is_drawn(home.start):
        print_status("[yellow]note[/]", "this run begins with the same initial weights as the present one")
        return home.start
    return None


def _is_drawn(start: Path) -> bool:
    from p2pnode.training.parameters import weights

    return start.exists() and weights.DRAWN in weights.read_metadata(start)


def _stated_scaler(training: Training) -> Scaler | None:
    """Empty if the data are used as they are; None if the sites have yet to agree."""
    if training.scaling is not None:
        return Scaler(training.scaling.centre, training.scaling.scale)
    if training.opens or training.is_of_tables:  # without a scaling, tables ignore initial weights
        return None
    return Scaler.of_schema(training.data) if training.data and training.data.statistics else Scaler((), ())
