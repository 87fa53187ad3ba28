"""Makes sure that a folder for `from_pretrained` has every tensor that training has changed.

A `Description` knows which parameters are trainable. But training also changes buffers, such as the statistics of
BatchNorm. So an export compares all that the folder would lack with the network's initial weights.
"""

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.node.final_weights.pretrained import Description
from p2pnode.system.files import is_file
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.personal import is_personal
from p2pnode.training.parameters.tensors import is_dense, same


def with_changed(
    description: Description, tensors: Mapping[str, Tensor], start: Path, personal: str | None
) -> Description:
    """Returns the description of a folder that also holds each of these tensors that differs from its initial value.

    Args:
        tensors: the weights of the trained module, by name.
        start: the network's file of initial weights. A tensor that it lacks counts as unchanged.
        personal: the site's own layers, which count as changed.

    Raises:
        ConfigError: if such a tensor lies outside the model that the folder holds.
    """
    initial: Mapping[str, Tensor] = weights.Stored(start) if is_file(start) else {}
    tensors, held = weights.plain_names(tensors), {weights.plain_name(name) for name in description.names.values()}
    names = [name for name in tensors if name != weights.BASE and ".original_module." not in name]
    known, added = [name for name in names if name in initial], {}
    for name in (name for name in names if name not in held and (name in initial or is_personal(name, personal))):
        if name in initial and _equal(tensors[name], initial[name]):
            continue
        twins = (first for first in known if first in held and name in initial)
        if any(all(same(of[name], of[first]) for of in (tensors, initial)) for first in twins):
            continue  # It is another name of a tied weight.
        if (inside := description.name_in_folder(name)) is None:
            raise ConfigError(
                f"export: training has changed {name}, but a folder holds only the submodule "
                f"{description.prefix.removesuffix('.')}",
                remedy="name a file, such as model.safetensors",
                code="export.folder-unsupported",
            )
        added[inside] = name
    return description.model_copy(update={"names": added | description.names})


def _equal(final: Tensor, initial: Tensor) -> bool:
    return same(final, initial.to(final.dtype) if is_dense(initial) and is_dense(final) else initial)
