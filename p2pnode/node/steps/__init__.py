"""The asynchronous engine: each node goes on with the first n−f vectors of an exchange, and keeps its own model."""
