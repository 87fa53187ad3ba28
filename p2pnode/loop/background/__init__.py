"""Runs the node in a thread beside the script's loop, and passes work between the two."""
