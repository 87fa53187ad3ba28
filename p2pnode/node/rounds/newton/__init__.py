"""Takes a network through Newton's method. Only a node whose genesis has `newton` loads this package.

`p2pnode.sitedata.tables.regression` has the arithmetic. The sections here carry its sums: `plain`, `guarded` or
`masked` those of the model, in place of an update, and `study` those of the estimates. `run` holds what they share.
"""
