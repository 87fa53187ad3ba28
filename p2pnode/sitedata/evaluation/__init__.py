"""Measures how good a model is on a site's data, and whether joining was worth it."""
