"""Writes trained models as files and folders for others to load."""
