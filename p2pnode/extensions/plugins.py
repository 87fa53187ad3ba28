"""Finds and loads plug-ins, which are objects that other installed distributions offer under an entry-point group.

Discovery reads only metadata. A plug-in's code is imported when it is first used, so a broken plug-in affects only
those who use it.
"""

from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Any

from p2pnode.errors import ConfigError
from p2pnode.system import last_collection


@cache
def discover(group: str) -> dict[str, EntryPoint]:
    """Returns the installed entry points of a group by name, in alphabetical order, without importing their code.

    If two plug-ins have the same name, the one that comes first on Python's path counts. The result is cached, so
    callers must not change it.
    """
    found: dict[str, EntryPoint] = {}
    for point in entry_points(group=group):
        found.setdefault(point.name, point)
    return dict(sorted(found.items()))


def load(group: str, name: str) -> Any:  # noqa: ANN401
    """Imports the plug-in with this name from an entry-point group, and returns the object that it offers.

    Raises:
        ConfigError: if no such plug-in is installed, or its import fails.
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
    last_collection.keep()
    try:
        return point.load()
    except Exception as error:
        raise ConfigError(
            f"{group}: the plug-in {name!r} ({point.value}, of {distribution_of(point)}) does not load: {error!r}",
            remedy=f"mend or uninstall {distribution_of(point)}",
            code="plugin.import-failed",
        ) from error


def distribution_of(point: EntryPoint) -> str:
    """Returns the name and version of the installed distribution that offers an entry point, as text for messages."""
    return f"{point.dist.name} {point.dist.version}" if point.dist is not None else "an unknown distribution"
