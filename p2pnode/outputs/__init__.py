"""The types of the JSON that p2pnode hands out, such as a node's status and its result.

The code that builds this JSON and the code that reads it use the same types, so mypy checks their keys. It cannot
check a key in `get`, or a converted dataclass; `tests/p2pnode/test_outputs.py` and `tests/outputs.py` do that. The
modules here import only the standard library, `p2pnode.findings` and each other.

- The docstring below a key is its meaning. `scripts/docs reference` writes it into `docs/reference/keys.md`.
- A key that is a keyword of Python cannot have a docstring, so it has its meaning in `Annotated`.
- A type whose docstring is "`module.Class` as JSON." has the fields of that dataclass, whose "Args" describe them.
- A type describes what this release writes. `NotRequired` marks a key that this release sometimes leaves out.
- An earlier release lacks the newer keys, so read these with `get` where a file or a node may be of one.
"""
