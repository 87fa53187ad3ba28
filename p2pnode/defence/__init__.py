"""Decides how far each member moves the model, although f members are Byzantine.

`consensus`, `masked` and `trimmed` each hold the default of one kind of network, as a short chain of `stages`.
`docs/specification/updates.md` gives the formulas of the first, in the order of the code.

`common_model` holds the state of a `consensus` network, and applies each round to it. It passes the round to the rule
as `updates`. `choose` picks the code for the rule of a genesis, which may be one of the `coordinate_rules`, and may
follow a `pre_aggregation`.

Throughout, q is the number of a round's updates. All members compare the hash of their model, so equal updates must
give equal bits on every machine. Sums therefore have a fixed order, and loops a fixed length or a fixed point.
"""
