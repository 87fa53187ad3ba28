"""The settings of a training script, such as its learning rate, which a genesis states for all sites.

Another institution has written these values, so they are plain data: a number, a truth value or one short word. A
script gets a value only under a name that it asks for, with the type of its own default, and a word only if it lists
that word. So no value can name a file or code. A site trains only if it has read every value of the genesis.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

from pydantic import AfterValidator, ConfigDict, Field, TypeAdapter, ValidationError

from p2pnode.errors import ConfigError
from p2pnode.system.user_text import one_line

type Value = bool | int | float | str

_Word = Annotated[str, Field(pattern=r"^[A-Za-z][A-Za-z0-9_-]{0,39}$")]

Values = Annotated[
    dict[_Word, bool | Annotated[int, Field(ge=-(2**63), lt=2**63)] | float | _Word],
    Field(min_length=1, max_length=64),
    AfterValidator(lambda values: dict(sorted(values.items()))),
]

REMEDY = (
    "give up to 64 names, each with a finite number, true, false or a word. Names and words begin with a letter, and "
    "have at most 40 letters, digits, underscores and hyphens. Paths and secrets belong in each site's own arguments"
)

_VALUES: TypeAdapter[dict[str, Value]] = TypeAdapter(Values, config=ConfigDict(strict=True, allow_inf_nan=False))

read: dict[str, tuple[Value, Value]] = {}
"""For each setting that this process has read, the script's default and the value that it got."""


def parse(text: str) -> dict[str, Value]:
    """Returns the settings of a text such as `lr=0.03,optimizer=sgd`. Of two values for a name, the later one counts.

    Raises:
        ConfigError: as `require_valid`.
    """
    values: dict[str, Value] = {}
    for item in text.split(","):
        name, _, word = (part.strip() for part in item.partition("="))
        values[name] = {"true": True, "false": False}.get(word.lower(), word)
        with suppress(ValueError):
            if math.isfinite(number := float(word)):
                values[name] = number
                values[name] = int(word)
        require_valid(name, values[name], f"--setting {item}")
    return values


def require_valid(name: str, value: object, source: str) -> None:
    """Raises `ConfigError` unless a genesis can state this setting. The error begins with `source`."""
    with suppress(ValidationError):
        if type(_VALUES.validate_python({name: value})[name]) is type(value):  # A huge integer would become a float.
            return
    text = f"{one_line(source)}: it is no name with a plain value, such as lr=0.03"
    raise ConfigError(text, remedy=REMEDY, code="setting.invalid")


def as_text(values: Mapping[str, Value], separator: str = ", ") -> str:
    """Returns the settings as `parse` takes them."""
    words = {name: str(value).lower() if isinstance(value, bool) else value for name, value in values.items()}
    return separator.join(f"{name}={word}" for name, word in words.items())


def require_read(stated: Mapping[str, Value] | None) -> None:
    """Checks that the code in this process has got each of these settings of a genesis.

    Raises:
        ConfigError: It would train with another value than the other sites.
    """
    unread = {name: value for name, value in (stated or {}).items() if name not in read or read[name][1] != value}
    if unread:
        raise ConfigError(
            f"the network has {as_text(unread)}, which this site's code has not read",
            remedy=f'train by a script that calls p2pnode.setting("{min(unread)}", …) before it joins. If the script '
            "names its home itself, give that call the same home=",
            code="setting.unread",
        )
