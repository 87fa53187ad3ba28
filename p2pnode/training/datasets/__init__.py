"""Reads samples: all forms of data sets, a node's part of them, and their batches."""
