"""The former place of `p2pnode.testbed.attacks`; see `p2pnode.compat`."""
