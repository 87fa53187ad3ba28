"""Scores a model on test samples."""
