"""Reads and writes the weights of a script's model in place."""
