"""Reads the cells of CSV, TSV, xlsx and Parquet files, and interprets them as numbers and categories."""
