"""A judge's secret follows from the seed in a testnet, and nowhere else."""

from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.runtime.startup.judge_secret import SEEDED_NETWORK, judge_secret

TRAINING = {"task": "digits", "steps": 10, "local_batch": 4, "momentum": 0.9, "lr": 0.1}


def new_network(seed=1):
    places = [MemberSpec(name, f"{name}.example:7000", {}) for name in "ab"]
    return build_genesis(places, {"f": 0, "seed": seed, "training": TRAINING})


def secrets_of(genesis, keys):
    return {judge_secret(genesis, member.name, key) for member, key in zip(genesis.members, keys, strict=True)}


def test_only_the_named_network_takes_its_secrets_from_the_seed(monkeypatch):
    def as_testnet(genesis, keys):
        monkeypatch.setenv(SEEDED_NETWORK, genesis.members[0].public_key)
        return secrets_of(genesis, keys)

    real = new_network()
    own, seeded = secrets_of(*real), as_testnet(*new_network())
    assert secrets_of(*real) == own
    assert as_testnet(*new_network()) == seeded
    assert len(own | seeded | as_testnet(*new_network(seed=2))) == 6
