"""Reads the cells of a Parquet file.

It reads one column at a time, so that a column of an unsupported type does not keep the others from being read.
"""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from p2pnode.config.data_schema import COLUMNS_MAX, LABEL_MAX, name_key, tidy
from p2pnode.sitedata.tables.reading.cells import BYTES_MAX, CELLS_MAX, Cells, require_at_most, trimmed

_BATCH_ROWS_MAX = 2**16


def read_parquet(path: Path) -> Cells:
    """Reads a Parquet file, and returns its columns as trimmed text or float64.

    A column that cannot be converted, such as one of lists, gets empty cells and an entry in `Cells.opaque`.

    Raises:
        ConfigError: if the file has too many columns or cells, or too many bytes after decompression.
    """
    about = parquet.read_metadata(path)
    fields = about.schema.to_arrow_schema()
    # Some programs write a wrong total into the metadata, so the rows are counted by row group.
    rows = sum(about.row_group(i).num_rows for i in range(about.num_row_groups))
    require_at_most(path, len(fields), COLUMNS_MAX, "columns")
    require_at_most(path, len(fields) * rows, CELLS_MAX, "cells")
    # Repeated texts may expand to any size, so they are read as dictionaries if their encoding allows that.
    as_dictionary = [
        leaf
        for leaf in range(about.num_columns)
        if not any(name.startswith("DELTA") for name in _encodings(about, leaf))
    ]
    with parquet.ParquetFile(path, metadata=about, read_dictionary=as_dictionary) as file:
        return _cells(path, file, fields, rows)


def _cells(path: Path, file: parquet.ParquetFile, fields: pa.Schema, rows: int) -> Cells:
    """Reads all columns of an open Parquet file, which has these `fields` and so many `rows`."""
    leaves = iter(range(file.metadata.num_columns))
    names, columns, opaque, unpacked = [], [], {}, 0
    for field in fields:
        own = [next(leaves) for _ in range(_leaves_of(field.type))]
        names.append("" if field.name.startswith("__index_level_") else tidy(field.name[:LABEL_MAX]))
        parts, content = [], None
        if pa.types.is_nested(_stored(field.type)):
            content = "lists or records"
        else:
            for part, size in _parts(path, file, own[0]):
                require_at_most(path, unpacked := unpacked + size, BYTES_MAX, "unpacked bytes")
                try:
                    parts.append(_as_cells(_in_hexadecimal(part) if field.type == pa.uuid() else part))
                except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
                    content = f"values of the type {tidy(str(field.type)[:60])}"
                    break
        if content is not None:
            opaque[name_key(names[-1])] = content
        columns.append(pa.concat_arrays(parts) if parts and content is None else pa.repeat("", rows))
        if len(columns[-1]) != rows:
            raise pa.ArrowInvalid(f"column {names[-1]!r} has {len(columns[-1]):,} of {rows:,} rows")
    return Cells(path, names, columns, np.arange(rows) + 1, opaque=opaque)


def _stored(kind: pa.DataType) -> pa.DataType:
    """Returns the underlying storage type of an Arrow extension type, and any other type unchanged."""
    return kind.storage_type if isinstance(kind, pa.BaseExtensionType) else kind


def _leaves_of(kind: pa.DataType) -> int:
    """Returns how many physical columns a Parquet file uses to store one field of this Arrow type."""
    kind = _stored(kind)
    return sum(_leaves_of(kind.field(i).type) for i in range(kind.num_fields)) if pa.types.is_nested(kind) else 1


def _encodings(about: parquet.FileMetaData, leaf: int) -> set[str]:
    return {name for i in range(about.num_row_groups) for name in about.row_group(i).column(leaf).encodings}


def _parts(path: Path, file: parquet.ParquetFile, leaf: int) -> Iterator[tuple[pa.Array, int]]:
    """Yields one physical column of a Parquet file in parts that fit into memory, each with its size in bytes once its
    texts are expanded.

    Texts whose encoding has no dictionary are read a few rows at a time.

    Args:
        leaf: the index of the physical column.
    """
    about = file.metadata
    chunks = [about.row_group(i).column(leaf) for i in range(about.num_row_groups)]
    require_at_most(path, sum(chunk.total_uncompressed_size for chunk in chunks), BYTES_MAX, "unpacked bytes")
    column, rows = about.schema.column(leaf), _BATCH_ROWS_MAX
    # No text is longer than its chunk, so the largest chunk bounds the size of a row.
    if "DELTA_BYTE_ARRAY" in _encodings(about, leaf):
        rows = BYTES_MAX // max(1, *(chunk.total_uncompressed_size for chunk in chunks))
    elif column.physical_type == "FIXED_LEN_BYTE_ARRAY":
        rows = BYTES_MAX // max(1, column.length)
    groups = range(about.num_row_groups)
    for batch in file.reader.iter_batches(max(1, min(rows, _BATCH_ROWS_MAX)), groups, [leaf], use_threads=False):
        part = batch.column(0)
        part = part.storage if isinstance(part, pa.ExtensionArray) else part
        if pa.types.is_dictionary(part.type) and column.physical_type == "BYTE_ARRAY":
            yield part, pc.sum(pc.binary_length(part.dictionary).take(part.indices)).as_py() or 0
        else:
            yield part, part.nbytes


def _in_hexadecimal(identifiers: pa.Array) -> pa.Array:
    """Converts binary UUIDs to hexadecimal texts that begin with "0x". They are kept because they may identify
    patients.
    """
    return pa.array([one and f"0x{one.hex()}" for one in identifiers.to_pylist()], pa.string())


def _as_cells(part: pa.Array) -> pa.Array:
    """Converts a part of a Parquet column to float64 if it holds floating-point or decimal numbers, and else to trimmed
    text.

    A float32 or a decimal number is converted by way of its printed form. Converted by its bits, the float32 6.4 would
    lie above a threshold of 6.4.
    """
    if pa.types.is_float32(part.type) or pa.types.is_decimal(part.type):
        return part.cast(pa.string()).cast(pa.float64())
    return part.cast(pa.float64()) if pa.types.is_floating(part.type) else trimmed(part.cast(pa.string()).fill_null(""))
