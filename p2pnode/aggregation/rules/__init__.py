"""The arithmetic of each rule and pre-aggregation. `p2pnode.aggregation.registry` gives them their names."""
