"""This package reads samples: it accepts all forms of data sets, selects a node's part of them, and forms batches."""
