"""The type of what `p2pnode report` prints with `--json`."""

from typing import NotRequired, TypedDict

from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.outputs.study import StudyTableJson


class ReportJson(TypedDict):
    """The files that `p2pnode report` has written, and the report's figures that no other file has."""

    report: str
    """The path of the HTML file."""
    failure: NotRequired[str]
    """The cause and the remedy, if the run has failed. Of a testnet's failures, it is the first."""
    stopped: NotRequired[str]
    """The step and the time of the last known state, if the run has not reached its end."""
    preferred: NotRequired[dict[str, PreferredJson]]
    """For each site of the report whose test data clearly prefer a model without a site, that model."""
    csv: NotRequired[str]
    """The path of `--csv`."""
    study_table: NotRequired[StudyTableJson]
    """The study's first table, if the network has trained on tables."""
    left_out: NotRequired[LeftOutJson]
    """The figures of the runs that each leave a site out, if the run has any."""
    estimates: NotRequired[EstimatesJson]
    """The study's estimates, if the run has any."""
    methods: NotRequired[list[str]]
    """The paragraphs of the study's methods, if the network has trained on tables."""
