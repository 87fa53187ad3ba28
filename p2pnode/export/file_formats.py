"""Tells the format of a file from its name or its first bytes. It needs neither torch nor onnx."""

from pathlib import Path
from typing import Literal, TypeAlias

from p2pnode.errors import ConfigError

ExportFormat: TypeAlias = Literal["safetensors", "onnx"]

_KNOWN_SUFFIXES = {
    *(".safetensors", ".onnx", ".ort", ".gguf", ".ggml", ".mlmodel", ".mlpackage", ".engine", ".msgpack"),
    *(".pt", ".pth", ".ckpt", ".bin", ".pt2", ".ptl", ".pte", ".torch", ".torchscript", ".jit"),
    *(".h5", ".hdf5", ".keras", ".pb", ".tflite"),
    *(".pkl", ".pickle", ".joblib", ".dill", ".skops", ".npz", ".npy", ".mat", ".rds", ".rdata", ".rda"),
    *(".json", ".txt", ".xml", ".pmml", ".yaml", ".yml", ".toml"),
    *(".csv", ".tsv", ".xlsx", ".xls", ".ods", ".parquet", ".feather", ".sav", ".dta", ".sas7bdat"),
    *(".html", ".htm", ".pdf", ".docx", ".doc", ".odt", ".pptx", ".md", ".tex", ".png", ".svg"),
    *(".zip", ".tar", ".gz", ".tgz"),
}
"""The suffixes from which people and programs infer a format."""


def suffix_error(file: Path, content: str, *suffixes: str) -> ConfigError | None:
    """Returns an error if the file's name promises another format than its content, and None otherwise.

    Args:
        content: the name of the format that the file holds, such as CSV.
        suffixes: the suffixes of that format. The remedy suggests the first one.
    """
    if file.suffix.lower() not in _KNOWN_SUFFIXES.difference(suffixes):
        return None
    return ConfigError(
        f"{file}: the file holds {content}, which a reader of {file.suffix} files cannot load",
        remedy=f"name it {file.with_suffix(suffixes[0]).name}",
        code="file.misleading-suffix",
    )


def wrong_suffix(file: Path, content: str, *suffixes: str) -> str | None:
    """Returns a warning if the file's name promises another format than its content, whose own suffixes are given."""
    error = suffix_error(file, content, *suffixes)
    return None if error is None else str(error)


def misleading_name(out: Path, chosen: ExportFormat | None) -> str | None:
    """Returns a warning if the name of an exported model promises another format than the file has.

    Args:
        chosen: the value of `--format`. A user who asks for safetensors may give the file any name.
    """
    if chosen == "onnx":
        return wrong_suffix(out, "ONNX", ".onnx")
    if chosen == "safetensors" or (warning := wrong_suffix(out, "safetensors", ".safetensors")) is None:
        return None
    if out.suffix.lower() == ".onnx":
        return f"{warning}, or add --format onnx"
    return f"{warning}, and read it with the library safetensors. For other programs, export with --format onnx"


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
            f"{path}: this is an ONNX file, and the command reads safetensors",
            remedy="run the file with onnxruntime, or name the file that `p2pnode export HOME model.safetensors` "
            "writes",
            code="weights.is-onnx",
        )
