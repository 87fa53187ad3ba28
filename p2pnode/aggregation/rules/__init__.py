"""This package holds the arithmetic of each aggregation rule, and of each step that may precede a rule.

`p2pnode.aggregation.registry` gives them the names that users type. Throughout the package, q or n is the number of
input vectors, d is their length, and f is the number of them that may be Byzantine.
"""
