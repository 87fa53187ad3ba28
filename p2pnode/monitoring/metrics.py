"""Formats a node's status as Prometheus metrics, on request.

The series are fixed from the first scrape on: one for each member, fault and phase. Peers change values, never the
number of series.
"""

import math
from collections.abc import Iterable, Iterator, Mapping

from prometheus_client import ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from p2pnode.outputs.status import StatusJson
from p2pnode.protocols.faults import Fault

_PHASES_AT_REST = ("waiting", "idle")
"""Phases that may be missing in a young node's status."""


def render_metrics(status: StatusJson, accept: str = "") -> tuple[bytes, str]:
    """A status in Prometheus' text format or, if the Accept header asks for it, OpenMetrics; and its media type."""
    encode, media_type = choose_encoder(accept)
    return encode(_StatusCollector(status)), media_type


def families(status: StatusJson) -> Iterator[Metric]:
    """The metrics of a status and of this process."""
    yield from _node_metrics(status)
    yield from _member_metrics(status)
    yield from _peer_metrics(status)
    yield from ProcessCollector(registry=None).collect()


class _StatusCollector(Collector):
    def __init__(self, status: StatusJson) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        return families(self._status)


def _node_metrics(status: StatusJson) -> Iterator[Metric]:
    labels = {"node": status["name"], "network": status["network"], "recipe": status["recipe"]}
    yield InfoMetricFamily("p2pnode_node", "The node's name, network and recipe.", labels)
    yield _gauge("step", "The node's current step.", status["step"])
    yield _gauge("steps", "The steps of the whole run.", status["steps"])
    first = "The first step of the network in its present form. It grows with each change of members, f or schedule."
    yield _gauge("first_step", first, status["first_step"])
    yield _gauge("tolerated_members", "How many members may be Byzantine or offline: f.", status["f"])
    taken = "Steps that the node took part in, restarts included."
    yield CounterMetricFamily("p2pnode_steps_taken", taken, status["steps_taken"])
    wrong = "Rounds of the run that the node has miscalculated, restarts included."
    yield CounterMetricFamily("p2pnode_miscalculations", wrong, status["miscalculations"])
    yield _gauge("test_loss", "Loss on test samples, last evaluation.", _or_nan(status["loss"]))
    yield _gauge("test_accuracy_ratio", "Accuracy on test samples, last evaluation.", _or_nan(status["accuracy"]))
    epsilon = privacy["epsilon"] if (privacy := status["privacy"]) else math.inf
    yield _gauge("privacy_epsilon", "ε of all that the node sent; infinite without privacy.", epsilon)
    since = "Seconds in the current phase and slot; for a waiting node, how long it has waited."
    yield _gauge("current_phase_seconds", since, status["phase_seconds"])
    computing = "Age of the gradient or other computation under way; 0 at rest."
    yield _gauge("computing_seconds", computing, status["computing_seconds"] or 0.0)
    used = status["used_by_peers"]
    counted = "Share of the peers' latest steps that had this node's vector, as they report."
    yield _gauge("counted_by_peers_ratio", counted, _or_nan(used["counted"]))
    weight = "Weight that the peers' rule leaves this node's vectors; 1 is that in a plain mean."
    yield _gauge("weight_at_peers_ratio", weight, _or_nan(used["weight"]))
    yield _gauge("memory_peak_bytes", "Peak memory of the process.", status["peak_rss_mib"] * 2**20)
    yield _gauge("disk_free_bytes", "Free bytes on the disk of the node's home.", status["disk"]["free"])
    needed = "Free bytes that the node needs, for its next checkpoint, logs and records."
    yield _gauge("disk_needed_bytes", needed, status["disk"]["needed"])
    yield _proposals(status)
    phases = dict.fromkeys(_PHASES_AT_REST, 0.0) | status["phases"]
    spent = "Time by phase; each moment counts once."
    yield _counter("phase_seconds", spent, ["phase"], (([phase], seconds) for phase, seconds in phases.items()))


def _proposals(status: StatusJson) -> Metric:
    approved = [status["name"] in one["approved"] for one in status["proposals"]]
    what = "Open changes of the network, by whether this node approves them."
    return _gauges("proposals", what, "approved", {"yes": approved.count(True), "no": approved.count(False)})


def _member_metrics(status: StatusJson) -> Iterator[Metric]:
    """Series of every member, including the node itself."""
    names = [status["name"], *(link["peer"] for link in status["links"])]
    counts = {(row["peer"], row["fault"]): row["count"] for row in status["faults"]}
    faults = (([name, fault.value], counts.get((name, fault.value), 0)) for name in names for fault in Fault)
    yield _counter("peer_faults", "Faults of a member, by kind.", ["peer", "kind"], faults)
    for what, vectors, words in (
        ("aggregated", status["aggregated"], "Vectors of a member that were aggregated."),
        ("included", status["included"], "Of these, those that the rule included."),
    ):
        counted = (([name], vectors.get(name, 0)) for name in names)
        yield _counter(f"peer_vectors_{what}", words, ["peer"], counted)
    yield _flags(
        "peer_evidence", "Whether the node has a proof that the member equivocated.", names, status["evidence"]
    )


def _peer_metrics(status: StatusJson) -> Iterator[Metric]:
    """Series of every other member."""
    names = [link["peer"] for link in status["links"]]
    yield _flags("peer_connected", "Whether the member is connected.", names, status["connected"])
    yield _flags("peer_awaited", "Whether the node waits for the member's vector.", names, status["waiting_for"])
    yield _flags("peer_banned", "Whether the member is banned.", names, status["banned"])
    late = {one["peer"]: one["seconds"] for one in status["late"]}
    overdue = {name: late.get(name, 0.0) for name in names}
    yield _gauges("peer_late_seconds", "How long the node has waited for a late member.", "peer", overdue)
    whole = (([link["peer"]], link["vectors"]) for link in status["links"])
    yield _counter("peer_vectors_received", "Vectors received completely from a member.", ["peer"], whole)
    way = ["peer", "plane", "direction"]
    sent = (
        ([link["peer"], plane, direction], count)
        for link in status["links"]
        for plane, direction, count in (
            ("control", "sent", link["control_sent"]),
            ("control", "received", link["control_received"]),
            ("bulk", "sent", link["bulk_sent"]),
            ("bulk", "received", link["bulk_received"]),
        )
    )
    yield _counter("peer_link_bytes", "Bytes of messages (control) and vectors (bulk), without TLS.", way, sent)


def _gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"p2pnode_{name}", help_text, value)


def _counter(name: str, help_text: str, labels: list[str], samples: Iterable[tuple[list[str], float]]) -> Metric:
    family = CounterMetricFamily(f"p2pnode_{name}", help_text, labels=labels)
    for values, count in samples:
        family.add_metric(values, count)
    return family


def _gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"p2pnode_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _flags(name: str, help_text: str, names: list[str], true: list[str]) -> Metric:
    """1 for each peer in `true`, else 0."""
    return _gauges(name, help_text, "peer", {peer: float(peer in true) for peer in names})


def _or_nan(value: float | None) -> float:
    return math.nan if value is None else value
