"""Exports a home's model as an ONNX file, which other programs run without p2pnode and without torch.

The file is converted from the safetensors export, and names that export by its hash. The libraries are the extra
`onnx`, so this module imports them only after it has looked for them.
"""

import hashlib
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, cast

import torch

from p2pnode.config.data_schema import TABLE_TASK
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.export.contributions import Contributions, export_contributions
from p2pnode.export.set_export import set_of
from p2pnode.export.set_files import remove_set
from p2pnode.export.trained_model import export_from_home, load_from_home
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.node.rounds.certified.certificate import beside, record_beside
from p2pnode.node.task_code import needs_code
from p2pnode.outputs.export import ModelJson, OnnxExportJson
from p2pnode.sitedata.site import read_metadata
from p2pnode.system.files import exists
from p2pnode.system.overwriting import is_export, require_replaceable
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.private_tensors import require_no_records

if TYPE_CHECKING:
    from p2pnode.export.onnx_file import Converted

_KEPT_METADATA = ("task", "step", "network", "data", "left_out", "main_network", "own_model")

_SOURCE = (
    "source_sha256 is the hash of the safetensors file that `p2pnode export` writes for this model. The network's "
    "certificate covers those weights, and not this ONNX file."
)


def export_onnx(home: Home, out: Path, source: str | None = None) -> OnnxExportJson:
    """Write a home's model to an ONNX file, and return its metadata, inputs and outputs.

    Args:
        source: the task's code; None uses the entry in `node.toml`.

    Raises:
        ConfigError, P2PNodeError: as in `export_from_home`; or if a library or the model's code is missing, or the
            model cannot be converted.
    """
    _require_libraries()
    require_replaceable(out, is_export)
    from p2pnode.export import onnx_file

    if source is None and (task := _task_without_code(home)) is not None:
        raise ConfigError(
            f"--format onnx: {home.path} has the model's weights, but its code is in your script",
            remedy=f"add --task FILE.py:NAME, where NAME is a p2pnode.task(model, data, loss, name={task!r}); or "
            f"{onnx_file.BY_HAND}",
            code="export.onnx-needs-code",
        )
    with disk_errors(out):
        scratch = TemporaryDirectory(prefix=f".{out.name}.", dir=out.parent)  # /tmp may be too small for the weights
    with scratch as folder:
        file = Path(folder) / "model.safetensors"
        exported = export_from_home(home, file, source)
        record = Contributions.load(record_beside(file)) if exists(record_beside(file)) else None
        with disk_errors(file), file.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        metadata = {name: value for name, value in weights.read_metadata(file).items() if name in _KEPT_METADATA}
        converted = _of_table(file) if exported["task"] == TABLE_TASK else _of_task(home, source, file)
        onnx_file.write_checked(out, converted, metadata | {"source_sha256": digest, "source": _SOURCE})
    with disk_errors(beside(out)):
        beside(out).unlink(missing_ok=True)  # of the weights that the file held before
    remove_set(out)
    result: OnnxExportJson = {
        "onnx": str(out),
        **cast("ModelJson", {key: value for key, value in exported.items() if key in ModelJson.__annotations__}),
        "inputs": onnx_file.signature(converted.model.graph.input),
        "outputs": onnx_file.signature(converted.model.graph.output),
        "metadata": {entry.key: entry.value for entry in converted.model.metadata_props},
        "source_sha256": digest,
        "source_certified": "certificate" in exported,
        **export_contributions(record, out),
        "set": None,
    }
    if set_of(home) is None:
        del result["set"]
    return result


def _require_libraries() -> None:
    if lacking := [name for name in ("onnx", "onnxruntime", "onnxscript") if find_spec(name) is None]:
        raise ConfigError(
            f"--format onnx needs {', '.join(lacking)}",
            remedy='install the extra with pip install ".[onnx]" in the folder of p2pnode',
            code="export.onnx-not-installed",
        )


def _task_without_code(home: Home) -> str | None:
    """Returns the name of the home's task if the home does not know its code."""
    if not exists(home.genesis):  # the export of the weights reports that
        return None
    config = NodeConfig.load(home.config)
    genesis = load_genesis(home, config)
    return genesis.training.task if needs_code(genesis, config) else None


def _of_table(file: Path) -> Converted:
    from p2pnode.export.onnx_table import convert_table
    from p2pnode.sitedata.tables.model import TableModel

    return convert_table(TableModel.load(file))


@user_code_errors()
def _of_task(home: Home, source: str | None, file: Path) -> Converted:
    from onnx.numpy_helper import to_array

    from p2pnode.export.onnx_module import convert_module

    trainer, (tensors, metadata) = load_from_home(home, source).trainer, weights.read(file)
    module = weights.load_weights(trainer.module, tensors, file)  # a running node may have a later checkpoint by now
    converted = convert_module(module, trainer.task.test, read_metadata(metadata, file)[1])
    # The graph also holds the site's own tensors outside the `state_dict`, if a pass reads them.
    constants = ((one.name, to_array(one)) for one in converted.model.graph.initializer)
    tensors = {name: torch.tensor(array, device="cpu") for name, array in constants if array.dtype.kind in "iuf"}
    for records in (trainer.task.train, trainer.task.test):
        require_no_records(tensors, records)
    return converted
