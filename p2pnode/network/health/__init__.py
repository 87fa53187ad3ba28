"""Finds links that are dead, stalled or missing."""
