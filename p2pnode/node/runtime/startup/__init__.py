"""The stages by which `p2pnode.node.runtime.build` makes a node of a home. Each returns a finished, named part.

`member.py` admits the home to its network, `stores.py` opens what survives a crash, and `preparation.py` builds and
rehearses the learner.
"""
