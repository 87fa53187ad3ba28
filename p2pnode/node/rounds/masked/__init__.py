"""Secure aggregation in a node: `updates` masks updates and applies their sum, and `work` checks and opens them."""
