"""Refuses a model whose builds differ in tensors that do not travel. This module does not import torch."""

from collections.abc import Mapping

from p2pnode.errors import ConfigError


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
