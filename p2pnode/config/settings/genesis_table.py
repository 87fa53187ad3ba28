"""The base of the tables of a genesis."""

from typing import Any

from pydantic import ConfigDict, SerializerFunctionWrapHandler, model_serializer

from p2pnode.config.settings import Settings
from p2pnode.legacy.genesis import stated

SHORT_TEXTS = ConfigDict(str_max_length=2000)
"""A peer may have written the genesis, and some checks of a text take more than linear time."""


class GenesisTable(Settings):
    """A table of a genesis. It writes a setting that was added later only if that is in use."""

    model_config = SHORT_TEXTS

    @model_serializer(mode="wrap")
    def _write(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return stated(self, write(self))
