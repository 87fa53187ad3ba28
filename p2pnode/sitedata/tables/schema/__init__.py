"""Infers a schema from tables, and points out columns that a model could misread."""
