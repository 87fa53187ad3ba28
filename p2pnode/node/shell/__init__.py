"""The parts of `p2pnode.node.runtime`: its threads, and what it does for steps, for rounds and for changes."""
