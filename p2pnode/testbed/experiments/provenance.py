"""Identifies what a trial runs besides its settings: p2pnode's version and rule, the user's code, plug-ins and data.

A trial with another provenance runs again. Digests are computed once per process, so they hold for a whole experiment.
"""

import importlib.util
import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from blake3 import blake3

from p2pnode.aggregation import plugins as rules
from p2pnode.config.recipe_templates import RECIPES, default_rule
from p2pnode.config.secure_aggregation import MASKED_RULE
from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover
from p2pnode.extensions.user_code import is_code_reference, package_root
from p2pnode.legacy.upgrades import REVISION
from p2pnode.node.task_code import script_file
from p2pnode.system.user_files import with_line_feeds
from p2pnode.testbed.attacks import registry as attacks
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.tasks import registry as tasks
from p2pnode.version import __version__


def rule_for(recipe: str, rule: str | None = None, *, masks: bool = False) -> str:
    """Returns the rule of a new network with these choices. A stored result is valid only for that."""
    return rule or (MASKED_RULE if masks else RECIPES[recipe].rule)


def rule_of(trial: Trial) -> str:
    if trial.options.get("secure_aggregation") or trial.options.get("shared_noise"):
        return trial.rule or MASKED_RULE
    options = map(trial.options.get, ("slices", "circle", "gather", "redundancy"))
    return rule_for(trial.recipe, trial.rule or default_rule(trial.recipe, *options))


def provenance(trial: Trial) -> dict[str, str]:
    """The version of p2pnode, the rule, and a digest of each piece of code and data that the trial names.

    Raises:
        ConfigError: if a file cannot be read.
    """
    found = {"p2pnode": __version__} | {name: _code(place) for name, place in foreign_code(trial).items()}
    found["rule"] = f"{rule_of(trial)} {REVISION}"
    if trial.data_dir is not None:
        found["data"] = _data(trial.data_dir)
    return found


def foreign_code(trial: Trial) -> dict[str, str]:
    """Returns the file or module of the trial's script, and of each own or plug-in task, rule and attack."""
    given = (trial.task, (trial.rule or "").rpartition("+")[2], *trial.attack)
    found = {name: name.rpartition(":")[0] for name in given if is_code_reference(name)}
    if file := script_file(trial.script or ()):
        found["script"] = file
    names = " ".join((trial.task, trial.recipe, trial.rule or "", *trial.attack))
    for group in (tasks.GROUP, rules.GROUP, attacks.PLUGINS):
        found |= {f"{group} {name}": point.module for name, point in discover(group).items() if name in names}
    return found


@cache
def _code(place: str) -> str:
    """The digest of a file with the modules beside it and in its package, or of a module's whole package."""
    if place.endswith(".py"):
        file = Path(place).resolve()
        root = package_root(file)
        package = root / file.relative_to(root).parts[0]  # or the file itself, which holds none
        return _digest(root, _with_neighbours(file) | set(package.rglob("*.py")))
    spec = importlib.util.find_spec(place.partition(".")[0])
    if spec is None or spec.origin is None:
        return ""
    origin = Path(spec.origin)
    return _digest(origin.parent, origin.parent.rglob("*.py") if spec.submodule_search_locations else [origin])


@cache
def _data(folder: Path) -> str:
    return _digest(folder, (path for path in folder.rglob("*") if path.is_file()))


def _with_neighbours(file: Path) -> set[Path]:
    """The file, and every module beside it whose name occurs in one of these files."""
    found: set[Path] = set()
    waiting = [file]
    while waiting:
        source = waiting.pop()
        if source in found or not source.is_file():
            continue
        found.add(source)
        for word in set(re.findall(r"\w+", source.read_text(encoding="utf-8", errors="replace"))):
            package = file.parent / word
            waiting += [package.with_suffix(".py"), *package.glob("**/*.py" if _is_package(package) else "*.py")]
    return found


def _is_package(folder: Path) -> bool:
    return (folder / "__init__.py").exists()


def _digest(folder: Path, files: Iterable[Path]) -> str:
    """Returns a digest of the names within the folder, and of the contents. The line ends of code do not count.

    Those of data do, because only the task knows whether it reads a file as text.
    """
    whole = blake3()
    for file in sorted(files):
        try:
            if file.suffix == ".py":
                content = blake3(with_line_feeds(file.read_bytes())).digest()
            else:
                content = blake3(max_threads=blake3.AUTO).update_mmap(file).digest()
        except OSError as error:
            raise ConfigError(
                f"{file}: {error.strerror}", remedy="make it readable", code="experiment.unreadable-file"
            ) from error
        whole.update(str(file.relative_to(folder)).encode(errors="surrogateescape") + b"\0" + content)
    return whole.hexdigest(length=16)
