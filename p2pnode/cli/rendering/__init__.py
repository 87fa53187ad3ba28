"""What the commands print for people: tables, and progress while they run."""

from p2pnode.cli.rendering.cells import ID_DIGITS, few, number
from p2pnode.cli.rendering.node_status import status
from p2pnode.cli.rendering.plan import forecast
from p2pnode.cli.rendering.progress import Bar, Progress
from p2pnode.cli.rendering.results import audits, evaluation, findings, signed_data, simulation, violations
from p2pnode.cli.rendering.testnet import closing, opening, perturbations, summary

__all__ = (
    "ID_DIGITS",
    "Bar",
    "Progress",
    "audits",
    "closing",
    "evaluation",
    "few",
    "findings",
    "forecast",
    "number",
    "opening",
    "perturbations",
    "signed_data",
    "simulation",
    "status",
    "summary",
    "violations",
)
