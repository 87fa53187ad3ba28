"""Plug-ins: objects that other installed distributions offer under an entry-point group.

Discovery reads metadata only. The first use of a plug-in imports its code, so a broken one affects its users only.
"""

from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Any

from p2pnode.errors import ConfigError


@cache
def discover(group: str) -> dict[str, EntryPoint]:
    """The group's entry points by name, in alphabetical order. Callers must not change the dictionary.

    Of two plug-ins with one name, the first on the path counts.
    """
    found: dict[str, EntryPoint] = {}
    for point in entry_points(group=group):
        found.setdefault(point.name, point)
    return dict(sorted(found.items()))


def load(group: str, name: str) -> Any:  # noqa: ANN401
    """Import the plug-in of this name.

    Raises:
        ConfigError: if it is not installed or its import fails.
    """
    offered = discover(group)
    if name not in offered:
        known = ", ".join(offered) or "none is installed"
        raise ConfigError(
            f"{group}: no plug-in {name!r}",
            remedy=f"install it, or choose one of: {known}",
            code="plugin.not-installed",
        )
    point = offered[name]
    try:
        return point.load()
    except Exception as error:
        raise ConfigError(
            f"{group}: the plug-in {name!r} ({point.value}, of {distribution_of(point)}) does not load: {error!r}",
            remedy=f"mend or uninstall {distribution_of(point)}",
            code="plugin.import-failed",
        ) from error


def distribution_of(point: EntryPoint) -> str:
    """Name and version of an entry point's distribution."""
    return f"{point.dist.name} {point.dist.version}" if point.dist is not None else "an unknown distribution"
