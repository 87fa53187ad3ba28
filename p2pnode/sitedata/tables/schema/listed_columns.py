"""Recovers the column names in an option's comma-separated list, although a name such as `weight, kg` contains a comma
itself.
"""

from collections.abc import Collection, Sequence

from p2pnode.config.data_schema import name_key


def whole_names(parts: Sequence[str], columns: Collection[str]) -> list[str]:
    """Returns the column names in a list that was split at commas, by rejoining adjacent `parts` that together name one
    of the `columns`.

    Adjacent parts stay separate if each of them is a column itself. Empty parts are dropped. An unknown name stays in
    the result, so that the caller can refuse it.
    """
    known = {name_key(name) for name in columns}
    split = [(name, [name_key(part) for part in name.split(",")]) for name in columns if "," in name]
    joinable = sorted((one for one in split if not known.issuperset(one[1])), key=lambda one: -len(one[1]))
    keys, found, at = [name_key(part) for part in parts], [], 0
    while at < len(parts):
        fitting = (one for one in joinable if keys[at : at + len(one[1])] == one[1])
        name, used = next(fitting, (parts[at], [keys[at]]))
        found.append(name)
        at += len(used)
    return [name for name in found if name]
