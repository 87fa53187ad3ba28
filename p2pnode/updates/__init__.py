"""Encodes, aggregates and applies the members' updates in `consensus`, with the same bits on every machine.

An update is the change of the model that a member sends in a round. All honest members must compute the same common
model from the same updates, because they compare its hash.

`payload` and `codecs` define the bytes of an update. `rule` aggregates a round's updates, `outer_step` moves the model
along the aggregate, and `common_model` joins the two. `kernels` and `decoding` hold the compiled loops.
"""
