"""Small simulations with defaults, and replacements for their links and schedules."""

import pytest

from p2pnode.node.events import Compute, Log
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.effects import CommitModel
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import Sweep


def sweep(recipe="reliable", attacks=(), schedule="random", **chosen):
    """Four nodes. One of them is Byzantine if there is an attack."""
    byzantine = chosen.pop("byzantine", int(bool(attacks)))
    nodes, f, steps = chosen.pop("nodes", 4), chosen.pop("f", 1), chosen.pop("steps", 2)
    return Sweep(nodes, byzantine, f, recipe, (attacks,), (schedule,), steps, **chosen)


def scenario(*choices, **chosen):
    return sweep(*choices, **chosen).scenario(0)


def network(*choices, seed=0, watch=None, **chosen):
    return SimulatedNetwork(scenario(*choices, **chosen), seed, watch)


def ran(*choices, seed=0, **chosen):
    """A network after its run, and all its deliveries."""
    seen = []
    one = network(*choices, seed=seed, watch=seen.append, **chosen)
    one.run()
    return one, seen


def use_links(monkeypatch, delays=lambda random: [1.0]):
    """Replace the delays of each message: one for each copy."""

    class MessageDelays:
        def __init__(self, random):
            self.vector = lambda: delays(random)[0]
            self.draw = lambda source, to, now: delays(random)

    monkeypatch.setattr(simulated, "MessageDelays", MessageDelays)


def use_schedule(monkeypatch, prepare):
    """Replace the schedule "random"."""
    monkeypatch.setitem(SCHEDULES, "random", prepare)


class Away(SimulatedNetwork):
    """Disconnects member 0 until member 1 reaches a step, and notes the steps that member 0 takes."""

    def __init__(self, scenario, seed, until):
        super().__init__(scenario, seed)
        self.until, self.adopted, self.jumps = until, [], 0
        for peer in self.others(PeerId(0)):
            self.at(0.5, lambda peer=peer: self.sever(PeerId(0), peer))

    def run(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(simulated, "HEAL_AT", 1000.0)
            super().run()

    def _perform(self, process, action):
        self.jumps += isinstance(action, Log) and action.event == "left behind"
        committed = action.job.step if isinstance(action, Compute) and isinstance(action.job, CommitModel) else None
        if committed is not None and process.member == 0:
            self.adopted.append(committed)
        if committed == self.until and process.member == 1:
            for peer in self.others(PeerId(0)):
                self.connect(PeerId(0), peer)
        super()._perform(process, action)
