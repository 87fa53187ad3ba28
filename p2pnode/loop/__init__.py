"""Runs a node beside the user's own training loop: `p2pnode.attach`."""
