"""Callbacks that let the trainers of other libraries join a network. They use only the public API of p2pnode."""
