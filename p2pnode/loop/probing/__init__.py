"""Runs a script up to its call of `attach`, so that a command learns which model the script trains."""
