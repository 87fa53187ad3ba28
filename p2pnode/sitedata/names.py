"""Finds the names of columns and classes in a user's own data, and matches them with the expected ones."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Subset

from p2pnode.config.data_schema import name_key, value_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed


def column_names(data: object) -> tuple[str, ...]:
    """Those of a data frame, alone or beside its labels."""
    frame: Any = data[0] if isinstance(data, tuple | list) and len(data) == 2 else data
    names = tuple(getattr(frame, "columns", ())) if hasattr(frame, "to_numpy") else ()
    return tuple(map(str, names)) if any(isinstance(name, str) for name in names) else ()


def class_names(data: object) -> tuple[str, ...]:
    """In the order of their numbers, as the data sets of torchvision and Hugging Face have them.

    Raises:
        ConfigError: if the parts of a `ConcatDataset` number their classes differently.
    """
    if isinstance(data, DataLoader | Subset):
        return class_names(data.dataset)
    if isinstance(data, ConcatDataset):
        parts = [class_names(part) for part in data.datasets]
        longest = max(parts, key=len)
        if other := next((part for part in parts if part != longest[: len(part)]), None):
            raise ConfigError(
                f"data: one part has the classes {listed(longest)}, another {listed(other)}, so a number means two "
                "classes",
                remedy="give all parts the same class_to_idx",
                code="data.parts-differ-in-classes",
            )
        return longest if all(parts) else ()
    if getattr(data, "target_transform", None) is not None:  # it may number them anew
        return ()
    if isinstance(numbers := getattr(data, "class_to_idx", None), Mapping):
        names = sorted(numbers, key=numbers.__getitem__)
        return tuple(map(str, names)) if [numbers[name] for name in names] == [*range(len(names))] else ()
    if isinstance(features := getattr(data, "features", None), Mapping):
        return tuple(getattr(features.get("labels", features.get("label")), "names", ()))
    found = getattr(data, "classes", None)
    return tuple(found) if isinstance(found, list | tuple) and all(isinstance(one, str) for one in found) else ()


def column_order(what: str, own: Sequence[str], expected: Sequence[str], source: str) -> list[int]:
    """Where each expected column is among the own ones.

    Raises:
        ConfigError: if one is missing, or there twice.
    """
    places, lacking = _places(expected, own, name_key)
    if lacking:
        raise ConfigError(
            f"{what}: not exactly one column {listed(lacking)}, as in {source}",
            remedy="add or rename it",
            code="data.column-not-found",
        )
    return places


def class_numbers(what: str, own: Sequence[str], expected: Sequence[str], source: str) -> list[int]:
    """The expected number of each own class.

    Raises:
        ConfigError: if a class is unknown.
    """
    places, unknown = _places(own, expected, value_key)
    if unknown:
        raise ConfigError(
            f"{what}: it has the classes {listed(unknown)}, unlike {source}, so the same number would mean different "
            "classes",
            remedy="create the network with --classes A,B,… of all sites, so that nodes match them by name",
            code="data.unknown-classes",
        )
    return places


def _places(names: Sequence[str], among: Sequence[str], key: Callable[[str], str]) -> tuple[list[int], list[str]]:
    """The place of each name, by its exact spelling or else by its key; and the names without exactly one."""
    exact: dict[str, list[int]] = {}
    alike: dict[str, list[int]] = {}
    for place, name in enumerate(among):
        exact.setdefault(name, []).append(place)
        alike.setdefault(key(name), []).append(place)
    found = [(name, exact.get(name) or alike.get(key(name), [])) for name in names]
    return [at[0] for _, at in found if at], [name for name, at in found if len(at) != 1]
