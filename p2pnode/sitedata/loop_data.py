"""Checks the data of a user's own training loop. The loop reads them itself, so a misfit is refused, not matched."""

from collections.abc import Sequence
from functools import cache, partial

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler

from p2pnode.config.data_schema import DataSchema, name_key, value_key
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata import checks, statistics
from p2pnode.sitedata.description import Description, Names
from p2pnode.sitedata.feature_size import magnitude_of
from p2pnode.sitedata.label_skew import skew_notes
from p2pnode.sitedata.names import class_names, column_names
from p2pnode.sitedata.own_data import digest_of, feature_matrix, require_no_infinity
from p2pnode.sitedata.site import Counts, SiteData, Split, scale
from p2pnode.sitedata.spot_check import is_subset, marks_of, spot_check
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.training.datasets.randomness import held_generators, rewound
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.datasets.shared_samples import indices_of

_FEATURES = "the raw features as floats, (rows, columns)"


class LoopData:
    """The argument `data` of `attach`: features, a pair of features and labels, a data set or its loader."""

    def __init__(self, data: object) -> None:
        self._columns, self._classes = column_names(data), class_names(data)
        self._labelled = not (isinstance(data, Tensor | np.ndarray) or hasattr(data, "to_numpy"))
        if not self._labelled:
            data = (data, data)  # no check needs labels
        whole = data.dataset if isinstance(data, DataLoader) else data
        if isinstance(whole, IterableDataset):
            raise ConfigError(
                "data: the node cannot check a stream",
                remedy="leave data= out, and give samples=",
                code="data.stream-not-checkable",
            )
        self._samples = Samples(whole)
        self._features, self._length = feature_matrix(self._samples), len(self._samples)
        sampler = getattr(getattr(data, "batch_sampler", None), "sampler", None)
        rows = None
        if isinstance(sampler, SubsetRandomSampler | list | range):  # the other samples may be held out
            rows = torch.as_tensor(getattr(sampler, "indices", sampler), device="cpu")
            self._features, self._length = None if self._features is None else self._features[rows], len(rows)
        self._rows = torch.arange(self._length, device="cpu") if rows is None else rows
        # Only the workers of a loader may open its data set.
        self.readable = None if getattr(data, "num_workers", 0) and self._samples.draws else self._samples
        # Once: the loop may let its data set change with the epoch.
        self._inspected = cache(partial(_inspected, data, self._samples, rows, is_labelled=self._labelled))

    def __len__(self) -> int:
        return self._length

    def own_scaler(self) -> Scaler | None:
        """The statistics of these data alone, for a trial without a network. None if a network would have none."""
        try:
            return Scaler.of_result(statistics.combine([statistics.report(self._numbers())], 0))
        except ConfigError:
            return None

    def at_site(self, home: Home, genesis: Genesis, config: NodeConfig, *, personal: bool) -> SiteData:
        """Check the data. With a `personal` layer, sites may differ in columns and classes.

        Raises:
            ConfigError: if they do not fit the genesis, or would spoil training.
        """
        schema, features, opening = genesis.training.data or DataSchema(), self._features, None
        columns, classes = Names.of([*map(name_key, self._columns)]), Names.of([*map(value_key, self._classes)])
        _require_same("columns", columns, [name_key(column.name) for column in schema.columns])
        _require_same("classes", classes, [*map(value_key, schema.classes)])
        if features is not None:
            checks.require_form("data", features, schema)
            if len(genesis.members) > 1 and not config.own_scaling:
                checks.require_common_scaling([features])
        if schema.statistics is not None:
            numbers = self._numbers()
            opening = scale(home, genesis, self._columns or [*map(str, range(len(numbers)))], numbers, lambda _: None)
        elif features is not None and not features.isfinite().all():
            place = checks.first_not_finite(features, torch.arange(len(features), device="cpu"), self._columns)
            raise ConfigError(
                f"data: it has {place}",
                remedy="correct it, or create the network with --standardize",
                code="data.non-finite",
            )
        spots, magnitude = self._inspected()
        if schema.statistics is not None or genesis.training.privacy is not None:
            magnitude = None  # The common statistics compare each column, and no privacy budget covers this number.
        description = None if personal else Description(columns=columns, classes=classes, magnitude=magnitude)
        digest = digest_of(self._samples) + spots
        whole = self._labelled and len(self) == len(self._samples)
        notes = skew_notes(genesis, self._samples, len(self._classes), script=True) if whole else []
        site = SiteData(home, genesis, Counts(len(self), len(self), 0), digest, notes, opening, description)
        site.marks = partial(_marks, self._samples, self._rows)
        site.is_part = len(self) < len(self._samples) or is_subset(self._samples)
        return site

    def _numbers(self) -> list[Numbers]:
        if self._features is None:
            raise ConfigError(
                "data: the network standardizes columns", remedy=f"as data=, give {_FEATURES}", code="data.not-a-matrix"
            )
        require_no_infinity("data", self._features, self._columns)
        return list(self._features.double().numpy().T)


def require_data(genesis: Genesis, data: LoopData | None, entry: str = "attach") -> None:
    """Check that a loop shows its data if the genesis says anything of them.

    Args:
        entry: the function or class to which the script gives `data=`.

    Raises:
        ConfigError: if it does not.
    """
    schema = genesis.training.data
    if data is None and schema is not None and (schema.statistics or schema.columns or schema.classes):
        call = f"{entry}(…, data=features) with {_FEATURES}" if schema.statistics else f"{entry}(…, data=training_data)"
        raise ConfigError(
            "data is missing: the genesis has a schema that each site must check",
            remedy=f"write {call}",
            code="data.missing",
        )


def _marks(samples: Samples, rows: Tensor) -> Split | None:
    """Returns the marks of these rows, also if they are a `Subset` of tensors, as from `random_split`."""
    while type(part := samples.source) is Subset:
        samples, rows = Samples(part.dataset), torch.tensor(indices_of(part), device="cpu")[rows]
    return marks_of(samples, rows, None)


def _inspected(data: object, samples: Samples, rows: Tensor | None, *, is_labelled: bool) -> tuple[str, int | None]:
    """Reads a few samples, and returns their `spot_check` and the magnitude of their features, if that is known.

    It never iterates over a loader, and it leaves the random generators as they were.

    Args:
        data: The script gave this as `data=`. If it is a loader with workers, only they may open its data set.
        samples: These are all samples of its data set.
        rows: The loader draws only these samples. None stands for all.
        is_labelled: This is False if the script gave its features alone.
    """
    reads, collated = not getattr(data, "num_workers", 0), samples
    if isinstance(data, DataLoader) and data.batch_sampler is not None:  # Its collate function may scale the features.
        collated = Samples(DataLoader(data.dataset, collate_fn=data.collate_fn))
    with rewound(held_generators(data) if reads and collated.draws else ()):
        spots = spot_check(samples, rows, reads=reads)
        return spots, magnitude_of(collated, rows, is_ordered=not is_labelled) if reads or not collated.draws else None


def _require_same(what: str, own: Names | None, expected: Sequence[str]) -> None:
    if own is not None and (theirs := Names.of(expected)) is not None and own != theirs:
        raise ConfigError(
            f"data: the genesis has other {what} ({own.difference(theirs)})",
            remedy=f"give your loop the {what} that `p2pnode genesis show --json` lists, in that order",
            code="data.names-mismatch",
        )
