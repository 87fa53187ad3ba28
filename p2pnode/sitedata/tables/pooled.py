"""Judges the models of a network of tables on the test rows of all sites. Only a testnet has them in one place."""

from collections.abc import Callable, Sequence
from dataclasses import asdict

from torch import nn

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import NonFinite
from p2pnode.outputs.comparison import ModelsJson
from p2pnode.outputs.joining import AllRowsJson, PooledAtSiteJson
from p2pnode.sitedata.evaluation.comparison import Models, Scores
from p2pnode.sitedata.evaluation.measures import Estimate
from p2pnode.sitedata.evaluation.pooling import interval_of
from p2pnode.sitedata.evaluation.roc import curves
from p2pnode.sitedata.site_task import scaled_as
from p2pnode.sitedata.tables.task import TableTask
from p2pnode.system.json_text import finite
from p2pnode.training.parameters import weights


def on_all_rows(
    tasks: Sequence[TableTask], models: Sequence[nn.Module], config: NodeConfig, stopped: Callable[[], bool]
) -> tuple[list[PooledAtSiteJson], AllRowsJson]:
    """Entries for each site and for `all` in the summary's `joining`. `models` are the sites' final ones."""
    first = tasks[0]

    def pooled_scores(*, other: bool) -> list[Scores]:
        try:
            module = first.trained(tasks, config, stopped, other=other)
        except NonFinite:
            return []
        return [task.score(module) for task in tasks]

    with scaled_as(tasks, tasks):
        pooled_at, other_at = pooled_scores(other=False), [] if first.continues else pooled_scores(other=True)
    alone = []
    for task in tasks:
        file = task.site.home.alone
        with scaled_as(tasks, [task]):
            module = weights.load_weights(task.model(0), weights.read(file)[0], file)
            alone.append(_together([each.score(module) for each in tasks]))
    joined = _together([task.score(model) for task, model in zip(tasks, models, strict=True)])
    calibration = joined.calibration(first.outcomes)
    pooled = _together(pooled_at) if pooled_at else None
    kinds = first.models(pooled, _together(other_at)) if pooled and other_at else None
    at_sites: Sequence[Scores | None] = pooled_at or [None for _ in tasks]
    sites: list[PooledAtSiteJson] = [
        {
            "pooled": None if at_site is None else _mean(at_site),
            "pooled_measures": _values(at_site),
            "alone_on_all": _mean(own),
        }
        for at_site, own in zip(at_sites, alone, strict=True)
    ]
    of_pooled, of_alone = _values(pooled), [_values(own) for own in alone]
    return sites, {
        "samples": len(joined.values),
        "joined": _mean(joined),
        "interval": interval_of(Estimate.mean(joined.values), joined.measure, joined.patients),
        "pooled": None if pooled is None else _mean(pooled),
        "measures": {
            name: {
                "joined": estimate.value,
                "interval": interval_of(estimate, name, joined.patients),
                "pooled": of_pooled.get(name),
                "alone": [own[name] for own in of_alone],
            }
            for name, estimate in joined.estimates.items()
        },
        "guessing": joined.guessing,
        "calibration": finite(calibration and asdict(calibration)),
        "roc": [finite(asdict(one)) for one in curves(joined, first.classes)],
        "models": None if kinds is None else _as_json(kinds),
        "advice": kinds.advice(first.schema.model, "on the pooled rows") if kinds else [],
    }


def _as_json(kinds: Models) -> ModelsJson:
    return {"measure": kinds.measure, "linear": kinds.linear, "mlp": kinds.mlp, "better": kinds.better}


def _together(parts: Sequence[Scores]) -> Scores:
    return parts[0].together(parts)


def _mean(scores: Scores) -> float:
    return float(scores.values.mean())


def _values(scores: Scores | None) -> dict[str, float]:
    return {} if scores is None else {name: estimate.value for name, estimate in scores.estimates.items()}
