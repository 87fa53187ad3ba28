"""Reads the cells of a Parquet file one column at a time, so that a column of an unsupported type spoils no other."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from p2pnode.config.data_schema import COLUMNS_MAX, LABEL_MAX, name_key, tidy
from p2pnode.sitedata.tables.reading.cells import BYTES_MAX, CELLS_MAX, Cells, require_at_most, trimmed


def read_parquet(path: Path) -> Cells:
    """Reads a Parquet file, and returns its columns as trimmed text or float64.

    A column that cannot be converted, such as one of lists, gets empty cells and an entry in `Cells.opaque`.

    Raises:
        ConfigError: if the file has too many columns or cells, or too many bytes after decompression.
    """
    about = parquet.read_metadata(path)
    fields, groups = about.schema.to_arrow_schema(), [about.row_group(i) for i in range(about.num_row_groups)]
    rows = sum(group.num_rows for group in groups)  # Some programs write a wrong total into the metadata.
    require_at_most(path, len(fields), COLUMNS_MAX, "columns")
    require_at_most(path, len(fields) * rows, CELLS_MAX, "cells")
    # Repeated texts may expand to any size, so they are read as dictionaries if their encoding allows that.
    leaves = range(about.num_columns)
    as_dictionary = [i for i in leaves if not any("DELTA" in str(group.column(i).encodings) for group in groups)]
    names, columns, opaque, unpacked = [], [], {}, 0
    with parquet.ParquetFile(path, metadata=about, read_dictionary=as_dictionary) as file:
        # A nested field has any number of physical columns. Each other field has one, at the top level.
        places = file.reader.column_paths
        flat = (i for i in leaves if len(places[i]) == 1 and not about.schema.column(i).max_repetition_level)
        for field in fields:
            names.append("" if field.name.startswith("__index_level_") else tidy(field.name[:LABEL_MAX]))
            parts, is_nested = [], pa.types.is_nested(getattr(field.type, "storage_type", field.type))
            content = "lists or records" if is_nested else None
            for part, size in () if is_nested else _parts(path, file, next(flat)):
                require_at_most(path, unpacked := unpacked + size, BYTES_MAX, "unpacked bytes")
                try:
                    parts.append(_as_cells(part, field.type))
                except pa.ArrowInvalid, pa.ArrowNotImplementedError:
                    content = f"values of the type {tidy(str(field.type)[:60])}"
                    break
            if content is not None:
                opaque[name_key(names[-1])] = content
            columns.append(pa.concat_arrays(parts) if parts and content is None else pa.repeat("", rows))
            if len(columns[-1]) != rows:
                raise pa.ArrowInvalid(f"column {names[-1]!r} has {len(columns[-1]):,} of {rows:,} rows")
    return Cells(path, names, columns, np.arange(rows) + 1, opaque=opaque)


def _parts(path: Path, file: parquet.ParquetFile, leaf: int) -> Iterator[tuple[pa.Array, int]]:
    """Yields the physical column `leaf` in parts that fit into memory, each with its size when expanded."""
    groups, column = range(file.metadata.num_row_groups), file.schema.column(leaf)
    chunks = [file.metadata.row_group(i).column(leaf) for i in groups]
    sizes = [chunk.total_uncompressed_size for chunk in chunks]
    require_at_most(path, sum(sizes), BYTES_MAX, "unpacked bytes")
    # Texts in this encoding have no dictionary, but none is longer than its chunk.
    longest = max(sizes) if any("DELTA_BYTE_ARRAY" in chunk.encodings for chunk in chunks) else column.length
    rows = min(2**16, BYTES_MAX // max(1, longest))
    for batch in file.reader.iter_batches(max(1, rows), groups, [leaf], use_threads=False):
        part = getattr(batch.column(0), "storage", batch.column(0))
        if pa.types.is_dictionary(part.type) and column.physical_type == "BYTE_ARRAY":
            yield part, pc.sum(pc.binary_length(part.dictionary).take(part.indices)).as_py() or 0
        else:
            yield part, part.nbytes


def _as_cells(part: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts floating-point and decimal numbers to float64, and other values to trimmed text.

    A float32 or a decimal number is converted by way of its printed form. Converted by its bits, the float32 6.4 would
    lie above a threshold of 6.4. UUIDs are kept because they may identify patients.
    """
    if kind == pa.uuid():
        return pa.array([f"0x{one.hex()}" if one else "" for one in part.to_pylist()], pa.string())
    if pa.types.is_float32(part.type) or pa.types.is_decimal(part.type):
        return part.cast(pa.string()).cast(pa.float64())
    return part.cast(pa.float64()) if pa.types.is_floating(part.type) else trimmed(part.cast(pa.string()).fill_null(""))
