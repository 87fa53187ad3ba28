"""Describes why p2pnode cannot store or exchange a tensor. This module does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.errors import ConfigError


@dataclass(frozen=True)
class Obstacle:
    """States why a tensor cannot be stored in a file or exchanged with peers. The caller turns it into an error.

    Attributes:
        text: The cause, worded to follow the tensor's name, such as "is not dense".
        remedy: The change that the user can make to remove the obstacle.
        code: The code of the error, such as `model.parameter-not-dense`.
    """

    text: str
    remedy: str
    code: str


def require_repeated(first: Mapping[str, str], second: Mapping[str, str]) -> None:
    """Checks that two builds of a model have the same `private_tensors.outside_digests`.

    Raises:
        ConfigError: They differ.
    """
    if names := [name for name in first if second.get(name, first[name]) != first[name]]:
        raise ConfigError(
            f"model: {names[0]} is random and not in the state_dict, so each site would have another one",
            remedy="if it holds data, or the model does not need it, keep it outside the model. Otherwise make it a "
            "persistent buffer by register_buffer, which is sent to all members",
            code="model.random-outside-state",
        )
