"""Keeps the one record of how each run has ended, and serves a run that is over.

`states` defines the record, and `record` has the one function that writes it and the one that reads it. Two kinds of
processes write it: the one that runs the node (`attempt`), and the one that starts the user's script (`script`).
`final_state`, `finished_worker` and `serving` let a finished home answer its peers without the user's code.
"""
