"""Says when to choose which recipe, for a network's size."""

from p2pnode.config.recipe import build_recipe
from p2pnode.errors import ConfigError
from p2pnode.outputs.forecast import RecipeAdviceJson
from p2pnode.protocols.committee import Committee

_WHEN = {
    "consensus": "links are slow, updates must be masked, or all need the same model after every round",
    "trimmed": "links are fast, and progress must not depend on a leader or a timeout",
    "circles": "there are hundreds of members, and guarantees that hold with high probability suffice",
    "dsgd": "all members are trusted and always up",
}


def recipes_for(committee: Committee) -> list[RecipeAdviceJson]:
    """The main recipes: when to choose each, and whether it is possible with these n and f."""
    return [{"recipe": name, "when": when, "possible": _is_possible(name, committee)} for name, when in _WHEN.items()]


def _is_possible(recipe: str, committee: Committee) -> bool:
    try:
        build_recipe(recipe, committee)
    except ConfigError:
        return False
    return True
