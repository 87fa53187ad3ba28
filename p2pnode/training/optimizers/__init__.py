"""This package takes a local step with the built-in SGD or with a user's optimizer, and undoes a step that failed."""
