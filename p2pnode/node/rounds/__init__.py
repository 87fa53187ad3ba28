"""A node's part in rounds on one common state."""
