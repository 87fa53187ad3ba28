"""Tells the format of a model's file from its name or its first bytes. It needs neither torch nor onnx."""

from pathlib import Path
from typing import Literal, TypeAlias

from p2pnode.errors import ConfigError

ExportFormat: TypeAlias = Literal["safetensors", "onnx"]

_SUFFIXES = {
    "safetensors": ".safetensors",
    "ONNX": ".onnx",
    "PyTorch": ".pt .pth .ckpt .bin .pt2 .ptl .pte .torch .torchscript .jit",
    "pickle": ".pkl .pickle .joblib .sav .dill .skops",
    "Keras or TensorFlow": ".h5 .hdf5 .keras .pb .tflite",
    "NumPy": ".npz .npy",
    "R": ".rds .rdata .rda",
    "text": ".json .csv .tsv .txt .xml .pmml .yaml .yml .toml",
    "archive": ".zip .tar .gz .tgz",
    "other": ".ort .gguf .ggml .mlmodel .mlpackage .engine .msgpack .mat .xlsx .parquet",
}
"""The suffixes from which people and programs infer a format."""

_NAMED = {suffix: name for name, suffixes in _SUFFIXES.items() for suffix in suffixes.split()}


def misleading_name(out: Path, chosen: ExportFormat | None) -> str | None:
    """Returns a warning if the file's name promises another format than the file has.

    Args:
        chosen: the value of `--format`. A user who asks for safetensors may give the file any name.
    """
    content, named = "ONNX" if chosen == "onnx" else "safetensors", _NAMED.get(out.suffix.lower())
    if chosen == "safetensors" or named in (None, content):
        return None
    remedy = f"name it {out.with_suffix(_SUFFIXES[content]).name}"
    if named == "ONNX":
        remedy = f"add --format onnx, or {remedy}"
    elif chosen is None:
        remedy += ", and read it with the library safetensors. For other programs, export with --format onnx"
    return f"{out}: the file holds {content}, which a reader of {out.suffix} files cannot load. Remedy: {remedy}"


def is_onnx(path: Path) -> bool:
    """Whether the file begins as an ONNX model does: with the protobuf field `ir_version`, and then a later field."""
    if not path.is_file():  # reading would consume a pipe
        return False
    try:
        with path.open("rb") as file:
            head = file.read(8)
    except OSError:  # the caller reports it when it reads the file
        return False
    is_safetensors = head[4:] == bytes(4)  # its first eight bytes are the length of its header
    return len(head) == 8 and head[0] == 0x08 and head[2] in b"\x12\x1a\x22\x28\x32\x3a" and not is_safetensors


def refuse_onnx(path: Path) -> None:
    """Raises `ConfigError` if a command that computes with a model's weights got an ONNX file."""
    if is_onnx(path):
        raise ConfigError(
            f"{path}: this is an ONNX file, and the command reads safetensors. Remedy: run the file with onnxruntime, "
            "or name the file that `p2pnode export HOME model.safetensors` writes"
        )
