"""Handles a model's weights: as one flat vector, on devices, and in files."""
