"""Shrinks failing scripts, and groups them by kind."""

from collections import defaultdict


def shrunk(script, kind, judge):
    """Drop parts while the script fails in the same way."""
    for part in script.parts:
        if judge(smaller := script.without(part)).kind == kind:
            script = smaller
    return script


def report(failures):
    """Lines for (kind, shrunk script) pairs: frequent kinds first, and in each the smallest sets of parts."""
    kinds = defaultdict(lambda: defaultdict(list))
    for kind, script in failures:
        kinds[kind][script.names].append(script.seed)
    counts = {kind: sum(map(len, groups.values())) for kind, groups in kinds.items()}
    for kind in sorted(kinds, key=counts.get, reverse=True):
        yield f"\n{counts[kind]} × {kind}"
        for names, seeds in sorted(kinds[kind].items(), key=lambda group: (len(group[0]), -len(group[1]), group[0])):
            yield f"  {len(seeds):3} × {' + '.join(names) or 'no part'}; seed {', '.join(map(str, seeds[:3]))}"
