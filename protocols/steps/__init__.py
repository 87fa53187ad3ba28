"""Implements the steps of `trimmed` and the other asynchronous recipes, in which each member keeps its own model.

`sequence.StepProtocol` is the entry point, and has the ordinary step. `catching_up`, `skipping` and `circles` have the
departures from it. The docstring of `p2pnode.node.steps` follows one step from a gradient to the average.
"""
