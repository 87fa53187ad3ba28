"""Defines `p2pnode.setting`, by which a script reads a value that its network states for all sites."""

import json
import os
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, cast

from p2pnode.config import script_settings
from p2pnode.config.genesis import Genesis
from p2pnode.config.script_settings import Value, as_text
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.loop import environment
from p2pnode.loop.probing.description import write_refusal
from p2pnode.system.files import exists
from p2pnode.system.start_directory import located

if TYPE_CHECKING:
    from p2pnode.loop.distributed.ranks import Ranks

_KINDS: dict[type, str] = {bool: "true or false", int: "an integer", float: "a number", str: "a word"}


def setting[T: (bool, int, float, str)](
    name: str, default: T, *, choices: Collection[T] | None = None, home: str | Path | None = None
) -> T:
    """Returns a value that is the same at all sites, such as a learning rate: `lr = p2pnode.setting("lr", 0.01)`.

    Call it before `attach`. A new network takes the value from `--setting NAME=VALUE`, or else from the default in its
    founder's script. All members can read it. Without a network, or in one that lacks this name, the default applies.

    Args:
        name: This is the setting's name in commands and experiments.
        default: Give a float, an integer, a bool or one word. The result has the same type.
        choices: The site accepts only these values. A word needs them, since another site has chosen it.
        home: Give the node's folder if you give it to `attach` or `fit`. The default is the variable P2PNODE_HOME.

    Raises:
        ConfigError: An argument is invalid, or the network's value has another type or is not among the choices.
    """
    folder = environment.home_of_script(home)
    place = Home(located(folder, environment.HOME)) if folder else None
    try:
        own = _checked_default(name, default, choices)
        value = _accepted(name, _stated(place).get(name, own), own, choices)
    except ConfigError as error:
        if place is not None and environment.PROBE in os.environ:
            write_refusal(place, error)
        raise
    script_settings.read[name] = own, value
    return cast("T", value)


def require_same_at_all_ranks(ranks: Ranks) -> None:
    """Checks that all processes of a script have read the same settings. Only rank 0 compares them with the genesis.

    Raises:
        ConfigError: They have not.
    """
    own = as_text({name: value for name, (_, value) in sorted(script_settings.read.items())})
    digest = zlib.crc32(own.encode())
    if not ranks.all(ranks.numbers(digest) == [digest]):
        raise ConfigError(
            f"the ranks of this site have read different settings. Rank {ranks.rank} has {own or 'none'}",
            remedy="call p2pnode.setting at every rank. On each further machine, copy the present genesis.json into a "
            "folder with the path of the home",
            code="setting.ranks-differ",
        )


def _stated(home: Home | None) -> dict[str, Value]:
    """Returns the settings of the home's network, or of the command that is about to create a network."""
    if home is not None and exists(home.genesis):
        return Genesis.read(home.genesis).training.setting or {}
    return json.loads(os.environ.get(environment.SETTINGS, "{}")) if environment.PROBE in os.environ else {}


def _checked_default(name: str, default: Value, choices: Collection[object] | None) -> Value:
    """Returns the default as a plain value of Python, also if it is a float of NumPy."""
    plain: Value = next((kind(default) for kind in _KINDS if isinstance(default, kind)), default)
    script_settings.require_valid(name, plain, f"p2pnode.setting({name!r}, …)")
    if isinstance(choices, str) or (choices is None and isinstance(plain, str)):
        raise ConfigError(
            f"p2pnode.setting({name!r}, …): it has no list of choices, so another site could choose any word",
            remedy=f"list the values that this site accepts, as in choices=[{plain!r}]",
            code="setting.no-choices",
        )
    return plain


def _accepted(name: str, value: Value, default: Value, choices: Collection[object] | None) -> Value:
    kind, shown = type(default), as_text({name: value})
    if kind is float and type(value) is int:
        value = float(value)
    if type(value) is not kind:
        raise ConfigError(
            f"{shown}: the script takes {_KINDS[kind]}, since its default is {default!r}",
            remedy=f"propose {_KINDS[kind]}, or give the script a default of the other type",
            code="setting.wrong-type",
        )
    if choices is not None and value not in choices:
        listed = choices if isinstance(choices, range) else list(choices)
        raise ConfigError(
            f"{shown}: the script accepts only {listed}",
            remedy="propose one of these, or add the value to the script's choices",
            code="setting.not-a-choice",
        )
    return value
