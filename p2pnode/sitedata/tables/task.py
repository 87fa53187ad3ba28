"""The task of a table: a linear model or an MLP on a site's file."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path

import blake3
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from p2pnode.config.data_schema import TABLE_TASK, DataSchema
from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.sitedata.cohort import summarize
from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.baseline import train_alone
from p2pnode.sitedata.evaluation.comparison import Coefficient, Comparison, Models, Scores, compare_scores
from p2pnode.sitedata.privacy_record import protected_group, read_privacy
from p2pnode.sitedata.site import Counts, SiteData, scale
from p2pnode.sitedata.site_task import Scorer, SiteTask
from p2pnode.sitedata.spot_check import scored_rows
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables import own_intercept, schedule
from p2pnode.sitedata.tables.doubts import request, unanswered
from p2pnode.sitedata.tables.losses import objective
from p2pnode.sitedata.tables.marks import told_apart
from p2pnode.sitedata.tables.model import OutputTransform, TableModel, layer_sizes, outputs_by_row
from p2pnode.sitedata.tables.outcome_scores import scores_of
from p2pnode.sitedata.tables.outcomes import STRATA
from p2pnode.sitedata.tables.regression.model_fit import fit_in_one_place
from p2pnode.sitedata.tables.regression.site_model import SiteModel
from p2pnode.sitedata.tables.regression.site_study import SiteStudy
from p2pnode.sitedata.tables.rows import features, inputs_of, labels, load_table, quantities, target_of, value_hashes
from p2pnode.sitedata.tables.sent_rows import SentRows
from p2pnode.sitedata.wording import Doubt, counted, listed, outcome_names
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.tasks.task import Task
from p2pnode.training.weighting import could_weight_by_size

_DECAY, _LASSO = 1.0, 0.4
"""With n rows, all weights decay by the first over n, and each input's weights shrink by the second over √n."""

_COEFFICIENTS_MAX = 20_000
"""In a result. `p2pnode coefficients` prints any number."""

_ROWS_AT_ONCE = 8192

_OWN_INTERCEPT = (
    "the common model is too high or too low on average here, so this site's calibration and its `p2pnode predict` use "
    "an intercept that is fitted to its training rows"
)

_FAR = 3.0
"""Scales from the centre."""


class _Layers(nn.Sequential):
    """Holds the layers of a table's model. In an evaluation, equal rows get equal outputs, as in `predict`."""

    def forward(self, inputs: Tensor) -> Tensor:
        is_traced = torch.is_grad_enabled() and any(part.requires_grad for part in (inputs, *self.parameters()))
        if self.training or is_traced:
            outputs: Tensor = super().forward(inputs)  # type: ignore[no-untyped-call]
            return outputs
        found = outputs_by_row(_layers_of(self), inputs.cpu().numpy())
        return torch.from_numpy(found).to(inputs.dtype).to(inputs.device)


def _layers_of(module: nn.Module) -> list[tuple[Numbers, Numbers]]:
    parts = [part.detach().cpu().double().numpy() for part in nn.Module.parameters(module)]
    return list(zip(parts[::2], parts[1::2], strict=True))


def table_module(schema: DataSchema) -> nn.Module:
    """Its weights follow from integers of torch's generator, so they have the same bits on every machine.

    The last layer starts at zero: an input that a site never saw then has no say in its linear model.
    """
    *hidden, last = (nn.Linear(*sizes) for sizes in layer_sizes(schema))
    with torch.no_grad():
        for layer in (*hidden, last):
            layer.bias.zero_()
            layer.weight.copy_(
                torch.randint(-1024, 1025, layer.weight.shape, device="cpu") * ((3 / layer.in_features) ** 0.5 / 1024)
            )
        last.weight.zero_()
    return _Layers(*(part for layer in hidden for part in (layer, nn.ReLU())), last)


def penalty(schema: DataSchema, genesis: Genesis, rows: int) -> Callable[[Tensor], Tensor] | None:
    """The gradient of an MLP's penalty, for a model that learns from so many rows in all.

    Weight decay keeps a small table from being memorised, and a group lasso drops the inputs that do not help. A
    private run has none, because it would show the number of rows.
    """
    if not schema.hidden or genesis.training.privacy is not None:
        return None
    inputs, width = layer_sizes(schema)[0]

    def gradient(vector: Tensor) -> Tensor:
        first, found = vector[: inputs * width].view(width, inputs), vector * (_DECAY / rows)
        lengths = torch.linalg.vector_norm(first, dim=0).add_(1e-3)
        found[: inputs * width].view(width, inputs).addcdiv_(first, lengths, value=_LASSO / rows**0.5)
        return found

    return gradient


@dataclass(frozen=True, eq=False, kw_only=True)
class TableTask(SiteTask):
    """The task of a site's table.

    Attributes:
        outcome, patients: of the test rows: the columns after the features, and as in `SiteTable`.
        train_outcome, train_patients: the same as `outcome` and `patients`, of the training rows.
        tests_repeat: as in `SiteTable`.
        sent: which rows count in the sums of Newton's method, if the site sends these without masks.
        confirmed: the columns about which the owner has answered any doubt.
    """

    schema: DataSchema
    outcome: Numbers
    patients: Numbers | None
    train_outcome: Numbers
    train_patients: Numbers | None = None
    tests_repeat: bool = False
    sent: SentRows | None = None
    confirmed: Sequence[str] = ()
    site_name: str = ""

    @property
    def scaler(self) -> Scaler:
        """The statistics by which the site's rows are scaled now."""
        scaler = self.site.scaler
        assert scaler is not None
        return scaler

    @property
    def outcomes(self) -> tuple[str, ...]:
        """The names of the classes in a sentence."""
        return tuple(outcome_names(target_of(self.schema)).values())

    @property
    def continues(self) -> bool:
        """Whether the network begins with a trained model. Its baselines then do, and try no other kind of model."""
        return self.site.genesis.training.scaling is not None

    def site_model(self, module: nn.Module, *, is_sent: bool = False) -> SiteModel:
        """Returns the likelihood of the training rows. If its sums are sent, it hides the small cells."""
        batch = self.train.take(self.rows)
        inputs, outputs = batch if self.tamper is None else self.tamper(module, *batch)
        assert isinstance(inputs, Tensor)
        assert isinstance(outputs, Tensor)
        seen, truth = inputs.detach().cpu().numpy(), outputs.cpu().numpy()
        if not is_sent or self.sent is None:
            return SiteModel(self.schema, self.scaler, seen, truth)
        return self.sent.site_model(self.scaler, seen, truth)

    def site_study(self) -> SiteStudy:
        """Returns the site's part in the estimates. Call it after the opening round, which may raise a doubt."""
        assert self.sent is not None
        opening = self.site.opening
        if columns := unanswered([*self.site.notes, *(opening.doubts() if opening else ())], self.confirmed):
            self.site.note(request(columns))
        return self.sent.site_study(is_in_doubt=bool(columns))

    def score(self, module: nn.Module) -> Scores:
        """On the site's test rows; errors are in the unit of the target."""
        return scores_of(self.schema, self._predictions(module), self.outcome, self.patients)

    def table_scores(self, module: nn.Module, limit: int | None) -> Scores:
        rows = torch.cat([*self.test.batches(_ROWS_AT_ONCE, limit)]).numpy()
        return scores_of(self.schema, self._predictions(module, limit), self.outcome[rows])

    def row_scores(self, module: nn.Module, *, train: bool, test: bool) -> Scores:
        """Returns the scores on the site's training rows, on its test rows, or on both together."""
        parts = [(self.train, self.train_outcome, self.train_patients)] * train
        parts += [(self.test, self.outcome, self.patients)] * test
        predictions = np.concatenate([self._predictions(module, samples=samples) for samples, _, _ in parts])
        patients = [patients for _, _, patients in parts if patients is not None]
        outcome = np.concatenate([outcome for _, outcome, _ in parts])
        return scores_of(self.schema, predictions, outcome, np.concatenate(patients) if patients else None)

    @torch.no_grad()
    def _predictions(self, module: nn.Module, limit: int | None = None, samples: Samples | None = None) -> Numbers:
        set_mode(module, training=False)
        device, samples = next(nn.Module.parameters(module)).device, samples or self.test
        batches = samples.batches(_ROWS_AT_ONCE, limit)
        parts = [module(samples.take(rows)[0].to(device)).cpu() for rows in batches]
        outputs = torch.cat(parts).double().numpy()
        if self.schema.loss == "cox":  # only their order counts, and their level may be anywhere
            return outputs
        return OutputTransform.of(self.schema, self.scaler).apply(outputs)

    def trained(
        self, sites: Sequence[TableTask], config: NodeConfig, stopped: Callable[[], bool], *, other: bool = False
    ) -> nn.Module:
        """A model of these sites' rows in one place, without the network.

        Args:
            other: whether it is of the kind that the network does not train.

        Raises:
            NonFinite: if it diverges.
        """
        genesis, schema = schedule.without_noise(self.site.genesis), self.schema
        if genesis.training.newton and not other:
            module = self.model(genesis.seed)
            vector = parameters_to_vector(nn.Module.parameters(module)).detach().cpu()
            fit_in_one_place(
                schema, [site.site_model(module) for site in sites], vector.numpy(), genesis.training.steps
            )
            vector_to_parameters(vector, nn.Module.parameters(module))
            return module
        if other:
            schema = schema.with_model("mlp" if schema.model == "linear" else "linear")
            genesis = schedule.for_other_model(genesis, schema)
        parts = [site.train.take(site.rows) for site in sites]
        train = self.train if len(sites) == 1 else Samples(tuple(map(torch.cat, zip(*parts, strict=True))))
        factory = self.factory if self.continues and not other else partial(table_module, schema)
        task = replace(self, train=train, factory=factory, persons=None, penalty=penalty(schema, genesis, len(train)))
        return train_alone(task, torch.arange(len(train), device="cpu"), genesis, config, stopped, len(sites))

    @property
    def is_built_in(self) -> bool:
        return True

    @property
    def has_held_out(self) -> bool:
        return not self.tests_repeat

    @property
    def genesis_at_home(self) -> Genesis:
        """Newton's method would forget the joint model in a step, so the site descends along the gradient."""
        genesis = schedule.without_noise(self.site.genesis)
        return schedule.for_other_model(genesis, self.schema) if genesis.training.newton else genesis

    def compare(
        self, joined: nn.Module, config: NodeConfig, stopped: Callable[[], bool], scored: Scorer
    ) -> Comparison | None:
        """As `SiteTask.compare`, with all that a table's model can tell."""
        if self.untrained is None:
            return None
        scores = scored("joint", joined)
        if self.schema.loss == "cox" and np.isnan(scores.values).any():
            raise ConfigError(
                "no test row has an event before another one ends, so there is no C-index",
                remedy="raise test_share in the schema, or give a --test-table",
                code="table.no-comparable-pairs",
            )
        with self.site.scaled_as(self.site):
            module = self.trained([self], config, stopped)
            try:
                other = None if self.continues else self.score(self.trained([self], config, stopped, other=True))
            except NonFinite:
                other = None
            if stopped():
                return None
            alone = scored("alone", module)
        comparison = compare_scores(alone, scores, self.classes)
        calibration, doubts = self.calibration(joined)
        # The other kind must beat both: a site's own model may be better only because it is the site's own.
        models = None if other is None else self.models(min(alone, scores, key=lambda one: one.error.value), other)
        return replace(
            comparison,
            guessing=scores.guessing,
            calibration=calibration,
            coefficients=self.coefficients(joined),
            models=models,
            advice=(*doubts, *(models.advice(self.schema.model, "at this site") if models else ())),
        )

    def models(self, used: Scores, other: Scores) -> Models | None:
        if not np.isfinite([one.error.value for one in (used, other)]).all():
            return None
        return Models.of(used, other) if self.schema.model == "linear" else Models.of(other, used)

    def coefficients(self, module: nn.Module) -> tuple[Coefficient, ...]:
        layers = _layers_of(module)
        if layers[0][0].size > _COEFFICIENTS_MAX:
            return ()
        return tuple(TableModel(self.schema, self.scaler, layers, self.site.outcome).coefficients())

    def calibration(self, joined: nn.Module) -> tuple[measures.Calibration | None, list[str]]:
        """As `SiteTask.calibration`. A model that has diverged has none.

        It is that of the site's export, so it includes the site's own intercept. The home keeps that.
        """
        outputs = self._predictions(joined)
        if not np.isfinite(outputs).all():
            return None, []
        model, notes = TableModel(self.schema, self.scaler, _layers_of(joined)), []
        if (shift := self._own_shift(joined, model)) is not None:
            own = own_intercept.OwnIntercept(
                site=self.site_name, model=own_intercept.digest_of(model), shift=shift.tolist()
            )
            own.save(self.site.home.intercept)
            inputs = self.test.take(torch.arange(len(self.test), device="cpu"))[0]
            outputs = model.transform.apply(
                outputs_by_row(own_intercept.shifted(model, shift).layers, inputs.cpu().numpy())
            )
            notes.append(_OWN_INTERCEPT)
        calibration = scores_of(self.schema, outputs, self.outcome, self.patients).calibration(self.outcomes)
        return calibration, [*notes, *self.doubts(calibration)]

    def _own_shift(self, joined: nn.Module, model: TableModel) -> Numbers | None:
        """Returns what the site adds to the intercept, if the defended model is clearly off on its training rows.

        No noise would cover that number. And in a set, it would carry an attacker's effect into the clean model.
        """
        genesis = self.site.genesis
        if not genesis.f or genesis.training.privacy is not None or genesis.leave_one_out or genesis.left_out:
            return None
        scores = self.row_scores(joined, train=True, test=False)
        if (
            self.schema.loss == "cox"
            or scores.outputs is None
            or scores.truth is None
            or not np.isfinite(scores.outputs).all()
        ):
            return None
        calibration = scores.calibration(self.outcomes)
        if (
            not (calibration and calibration.biased)
            or own_intercept.informative_rows(model, scores.truth).min() < own_intercept.ROWS_MIN
        ):
            return None
        shift = own_intercept.shift_for(model, scores.outputs, scores.truth)
        return shift if np.isfinite(shift).all() else None

    def doubts(self, calibration: measures.Calibration | None) -> list[str]:
        """Advice if the predictions are too high or too low on average."""
        if calibration is None or not calibration.biased:
            return []
        mean, form = calibration.overall, measures.number_format(calibration.of)
        weights = ". If the sites differ in size, --average-samples makes them count by their rows"
        return [
            f"the model puts {calibration.of} at {mean.predicted:{form}} on average, but the test rows have "
            f"{mean.observed:{form}}. {measures.remedy(calibration.of)}"
            + (weights if could_weight_by_size(self.site.genesis) else "")
        ]


def _drift(rows: Numbers, schema: DataSchema, training: Training) -> list[str]:
    """A note if a site's numbers are unlike those of the initial model or a private schema. No round shows that."""
    kept = training.scaling or (Scaler.of_schema(schema) if training.privacy is not None else None)
    if kept is None:
        return []
    far = [
        column.name
        for column, cells, centre, unit in zip(
            schema.quantities, quantities(rows, schema), kept.centre, kept.scale, strict=True
        )
        if (np.abs(cells - centre) > _FAR * unit).sum() > np.isfinite(cells).sum() / 2
    ]
    if not far:
        return []
    if training.scaling is None:
        return [
            f"most values of {listed(far)} lie far from the schema's centre, so they drown this site's other columns. "
            "Remedy: check their unit; if they are right, ask for a schema with other scales, or without these columns"
        ]
    return [
        Doubt.about(
            name,
            f"most values of {name!r} lie far from those that the initial model was trained on. Remedy: check their "
            "unit; if they are right, let the next run begin without this model",
        )
        for name in far
    ]


def table_task(home: Home, genesis: Genesis, config: NodeConfig) -> TableTask:
    """Read and check the table of a home.

    Raises:
        ConfigError: if there is none, or it does not fit the schema.
    """
    schema = genesis.training.data
    assert schema is not None
    if config.table is None:
        raise ConfigError(
            f"{home.config}: the network trains on tables",
            remedy='add table = "FILE" with this site\'s',
            code="table.not-configured",
        )
    if schema.loss == "cox" and config.micro_batches > 1:
        raise ConfigError(
            f"{home.config}: micro_batches would part the rows that Cox's loss compares",
            remedy="leave it out; a smaller local_batch saves memory",
            code="table.micro-batches-with-cox",
        )
    test_file = None if config.test_table is None else home.path / Path(config.test_table).expanduser()
    file, private = home.path / Path(config.table).expanduser(), genesis.training.privacy is not None
    by_schema = not private or read_privacy(home)[0].by_schema
    table = load_table(schema, file, test_file, config.decimal, config.encoding, by_schema=by_schema)
    whole, sent = table, None
    trained, tested = (told_apart(value_hashes(rows, schema)) for rows in (table.train, table.test))
    scored = scored_rows(home, genesis.first_network.hex(), trained, tested)
    table = table.with_tests(scored)
    if genesis.training.newton and not genesis.recipe.secure_aggregation:
        sent = SentRows(schema, whole, config.cell_patients_min)
        table = sent.with_scored_tests(table)
        if genesis.left_out_name == config.name:  # It sends no sums in this run, but scores of its training rows.
            table, sent = sent.with_described_rows(table), None
    classes, parts = target_of(schema).classes, (table.train, table.test)
    width = {None: 1, "poisson": 2, "cox": 3}[schema.loss]
    tensors = [
        (
            torch.empty(n, inputs_of(schema), device="cpu"),
            torch.empty(n, dtype=torch.int64, device="cpu") if classes else torch.empty(n, width, device="cpu"),
        )
        for n in map(len, parts)
    ]
    digest = blake3.blake3(np.ascontiguousarray(table.train).view(np.uint8).data).hexdigest(16)
    stratum = int(digest, 16) % STRATA  # it keeps the sites apart when a testnet pools their rows

    def use(scaler: Scaler) -> None:
        for rows, (inputs, outputs) in zip(parts, tensors, strict=True):
            inputs.copy_(torch.from_numpy(features(rows, schema, scaler)))
            outputs.copy_(torch.from_numpy(labels(rows, schema, scaler, stratum)))

    described = quantities(table.train if sent is None else table.train[sent.described], schema)
    opening = scale(home, genesis, [one.name for one in schema.quantities], described, use)
    notes = [*table.notes, *_drift(table.train, schema, genesis.training)]
    if not scored.all():
        notes.append(
            f"the scores of this run lack {counted(int((~scored).sum()), 'new test row')}, because training rows have "
            "been changed or deleted since it began"
        )
    if sent is not None and genesis.left_out is None:
        notes += sent.notes(has_estimates=genesis.has_estimates)
    site = SiteData(home, genesis, Counts(table.samples, len(table.train), len(table.test)), digest, notes, opening)
    site.marks = lambda: (trained, tested[scored])
    if table.tests_are_copies:
        site.cohort = summarize(schema, whole.train, whole.test[:0], table.samples // 2)
    else:
        site.cohort = summarize(schema, whole.train, whole.test, table.samples)
    task = Task(
        TABLE_TASK,
        partial(table_module, schema),
        *objective(schema),
        Samples(tensors[0]),
        Samples(tensors[1], "test"),
        shared=False,
        penalty=penalty(schema, genesis, len(table.train) * len(genesis.members)),
        persons=torch.from_numpy(table.train_patients) if private and protected_group(home, genesis) else None,
    )
    return TableTask(
        **{field.name: getattr(task, field.name) for field in fields(Task)},
        site=site,
        rows=torch.arange(len(table.train), device="cpu"),
        opening=opening,
        classes=classes,
        schema=schema,
        outcome=table.test[:, len(schema.columns) :].copy(),
        patients=table.patients,
        train_outcome=table.train[:, len(schema.columns) :].copy(),
        train_patients=table.train_patients,
        tests_repeat=table.tests_repeat,
        sent=sent,
        confirmed=config.confirm,
        site_name=config.name,
    )
