"""Simulated rounds among sites of given speeds. A site ends its training when it is hurried, and shares its link."""

from collections import Counter
from dataclasses import replace
from math import inf

from p2pnode.protocols.rounds.effects import Hurry, MakeUpdate, Receiving, SendUpdate
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.rounds.transfers import PROGRESS_S
from p2pnode.testbed.simulation.schedules import TIMELY_SCHEDULE
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep

LOCAL_STEPS = 20
MBIT_20 = 2.5e6


class Sites(RoundNetwork):
    """`links` has the bytes per second of some members, up and down. Their transfers get equal shares of that."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.local_steps = {member: [] for member in self._members}
        self.links, self.updates_sent = {}, 0
        self._hurried, self._flows = set(), Counter()

    @property
    def seconds(self):
        return list(self.costs.seconds.values())[:-1]

    def counts(self, member):
        return [member in choice.origins for _, choice in sorted(self.round_checks.choices.items())]

    def _perform(self, process, action):
        self.updates_sent += isinstance(action, SendUpdate)
        if isinstance(action, MakeUpdate):
            self._hurried.discard(process)
            self._local_step(process, action, 0)
        elif isinstance(action, Hurry):
            self._hurried.add(process)
        else:
            super()._perform(process, action)

    def _local_step(self, process, job, done):
        if done == LOCAL_STEPS or (done and process in self._hurried):
            self.local_steps[process.member].append(done)
            self.runtimes[process].perform(job)
        else:
            end = self.now + self.speeds.gradient_s[process.member] / LOCAL_STEPS
            process.busy_until = end + 1e-6
            self._at_time(end, self._local_step, process, job, done + 1)

    def _progress(self, process, source, link, body, parts, each):
        ends = [(source, "up"), (process.member, "down")]
        if not any(member in self.links for member, _ in ends) or body.throttled:
            super()._progress(process, source, link, body, parts, each)
        else:
            self._flows.update(ends)
            self._at_time(self.now + PROGRESS_S, self._flow, process, source, link, body, ends)

    def _flow(self, process, source, link, body, ends):
        body.filled += int(PROGRESS_S * min(self.links.get(end[0], inf) / self._flows[end] for end in ends))
        if body.filled >= body.nbytes:
            self._flows.subtract(ends)
            super()._progress(process, source, link, body, 1, 0.0)
            return
        if body.wanted:
            self._enqueue(process, Receiving(source, link.queue[0][0].digest, body.filled))
        self._at_time(self.now + PROGRESS_S, self._flow, process, source, link, body, ends)


def run(training_s, steps, attacks=(), *, parameters=0, links=None, message_s=0.001, kind=Sites, wanted=None):
    """The first run with training rounds only, and without a joiner or a node that errs. The last f members attack."""
    n = len(training_s)
    f = (n - 1) // 3
    sweep = Sweep(n, f if attacks else 0, f, "consensus", (attacks,), (TIMELY_SCHEDULE,), steps)
    scenario = replace(sweep.scenario(0), placed=tuple(range(n - sweep.byzantine, n)), parameters=parameters)
    runs = (kind(scenario, seed) for seed in range(5000))
    plain = (one for one in runs if not (one._joins or one._errs_in or len(one._plan.update_bytes) > 1))
    network = next(filter(wanted, plain))
    network.speeds = Speeds(message_s, 0.04 if parameters else 0.001, dict(enumerate(training_s)), timely=True)
    network.links, network._delays = links or {}, SteadyDelays(network.random, 0.0)
    network._timely = lambda: (set(), network._plan.final)  # the tests have stricter bounds
    network.run()
    return network
