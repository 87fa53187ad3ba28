"""The defaults of a new network's rounds that depend on its model."""

from typing import TYPE_CHECKING, Any

from p2pnode.cli.console import print_status
from p2pnode.config.data_schema import DataSchema

if TYPE_CHECKING:
    from p2pnode.node.runtime.task_setup import TaskSpec

SMALL_MODEL = 2**16
"""Parameters up to which a new network sends float32. Such an update has 256 KiB, so quantization would save little.
It would drown the small coefficients of large features, as 128 numbers share one scale."""


def with_round_defaults(
    options: dict[str, Any], parameters: int | None, spec: "TaskSpec | None", schema: DataSchema | None
) -> dict[str, Any]:
    """The options of `consensus`, with those that the user left open and the model decides.

    Args:
        parameters: of a built-in task, if known.
    """
    if spec is not None:
        parameters = spec.model["parameters"]
    elif schema is not None and schema.target is not None:
        from p2pnode.sitedata.tables.model import layer_sizes  # it loads Arrow

        parameters = sum((inputs + 1) * outputs for inputs, outputs in layer_sizes(schema))
    stated: dict[str, Any] = {}
    is_small = parameters is not None and parameters <= SMALL_MODEL
    if options["codec"] is None and is_small and not options.get("secure_aggregation"):
        stated["codec"] = "float32"
    if options["outer_momentum"] is None and spec is not None and spec.opponents:
        stated["outer_momentum"] = 0.0
        print_status(
            "[yellow]note[/]",
            "several optimizers train the model, so there is no outer momentum: it makes a GAN oscillate. If they all "
            "lower one loss, --outer-momentum 0.95 learns faster",
        )
    return options | stated
