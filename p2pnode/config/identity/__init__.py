"""A node's key: how it is stored, and how it signs and verifies."""
