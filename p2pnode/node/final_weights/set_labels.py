"""States in a model's metadata that it belongs to a set, and which site it leaves out.

A set is a main run together with the runs that each leave one site out; see `p2pnode.config.leave_one_out`. The members
sign the metadata with the weights. A reader without the genesis learns from them which models make the set complete.
The module needs no torch.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field, model_validator

from p2pnode.config.genesis import Digest, Genesis, Name
from p2pnode.config.settings import Settings, check
from p2pnode.protocols.committee import MEMBERS_MAX


def set_metadata(genesis: Genesis) -> dict[str, str]:
    """Returns the entries that the model of this network adds to its metadata. There are none without a set."""
    if not genesis.leave_one_out:
        return {}
    members = {"leave_one_out": ",".join(member.name for member in genesis.members)}
    if genesis.left_out is None:
        return members
    return members | {"left_out": genesis.left_out.member, "main_network": genesis.left_out.main}


class SetLabel(Settings):
    """A SetLabel holds what a model's metadata say of its set. Only the model's certificate proves it.

    Args:
        leave_one_out: the names of all members. The set has one model without each of them.
        left_out: the member that had no effect on this model, or None if this is the network's model.
    """

    leave_one_out: Annotated[list[Name], Field(min_length=2, max_length=MEMBERS_MAX)]
    network: Digest
    left_out: Name | None = None
    main_network: Digest | None = None

    @model_validator(mode="after")
    def _is_consistent(self) -> Self:
        if len(set(self.leave_one_out)) < len(self.leave_one_out):
            raise ValueError("its metadata name a member twice")
        if (self.left_out is None) != (self.main_network is None) or self.left_out not in (None, *self.leave_one_out):
            raise ValueError("its metadata leave out no member of a main run")
        return self

    @property
    def main(self) -> str:
        """The hash of the network with which the main run finished."""
        return self.main_network or self.network

    @classmethod
    def of(cls, metadata: Mapping[str, str], file: Path) -> Self | None:
        """Returns the label in the metadata of this file, or None if they have none.

        A main model has none if the members approved its set only after it was signed.

        Raises:
            ConfigError: if the label is damaged.
        """
        if "leave_one_out" not in metadata and "left_out" not in metadata:
            return None
        values = {name: metadata[name] for name in cls.model_fields if name in metadata}
        names = metadata.get("leave_one_out", "").split(",", MEMBERS_MAX)
        return check(cls, values | {"leave_one_out": names}, file, "export the model again")


def left_out_in(metadata: Mapping[str, str], file: Path) -> str | None:
    """Returns the member that the model of this file leaves out, or None if it leaves nobody out.

    Raises:
        ConfigError: if the file's label is damaged.
    """
    return None if (label := SetLabel.of(metadata, file)) is None else label.left_out
