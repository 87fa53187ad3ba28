"""This package scores a model on test samples."""
