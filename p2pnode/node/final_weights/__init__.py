"""Saves the model that a run finished with, and all that a later export needs without the model's code."""
