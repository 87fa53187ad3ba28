"""Makes the signed models of a set without training: as exported files, or as the runs of a home."""

import json

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.leave_one_out import without
from p2pnode.export.set_files import model_without
from p2pnode.network.codec import encode
from p2pnode.node.final_weights.saving import final_content, run_metadata, save_final
from p2pnode.node.final_weights.set_labels import set_metadata
from p2pnode.node.rounds.certified.certificate import Certificate, LeftOutRun, beside
from p2pnode.node.rounds.certified.manifest import Manifest, outline
from p2pnode.protocols import change
from p2pnode.protocols.rounds.messages import ModelCertificate, seal
from p2pnode.protocols.votes import commit
from p2pnode.storage.homes.run_changes import keep_inputs, replace_genesis
from p2pnode.training.parameters import weights

KEYS = {name: NodeKey.of_seed(name.encode() * 32) for name in "abcd"}


def network(task="script", steps=30, **values):
    """Returns a genesis of the members a, b, c and d, by default with `leave_one_out`."""
    members = [
        {"name": name, "public_key": key.public_key.hex(), "certificate": key.certificate(name), "address": f"{name}:1"}
        for name, key in KEYS.items()
    ]
    training = {"task": task, "steps": steps, "local_batch": 1, "momentum": 0.0, "lr": 0.1}
    stated = {"f": 1, "recipe": {"name": "consensus"}, "training": training, "members": members, "leave_one_out": True}
    return Genesis.checked(stated | {"score_every": 1, "keep_best": True} | values, "test")


def with_steps(genesis, steps, keys=KEYS):
    """Returns the genesis after the members have decided on these steps, and that decision as a certificate has it."""
    document = ChangeDocument(network=genesis.network.hex(), steps=steps)
    wanted = change.Change(document.encoded, min(steps, genesis.training.steps))
    statement = commit(genesis.network, 0, wanted.digest).statement
    decision = change.Decision(0, wanted, tuple((at, key.sign(statement)) for at, key in enumerate(keys.values())))
    return next_genesis(genesis, document, wanted.step), {genesis.network.hex(): encode(decision).hex()}


def _manifest(*forms, personal=()):
    digests = {name: weights.tensor_digest(tensor) for name, tensor in forms[0][0].items()}
    digests |= {name: None for name in digests if name.endswith(personal)}
    return Manifest(outlines=sorted({outline(*form) for form in forms}), weights=digests)


def _signatures(genesis, manifest, keys):
    statement = seal(genesis.network, genesis.training.steps, manifest.digest).statement
    return {name: key.sign(statement) for name, key in keys.items()}


def write_signed(path, genesis, module, about=None, changes=None, base=None):
    """Writes the module as this network's final model, with its certificate. `base` is as in `weights.content`."""
    stated = run_metadata(genesis, genesis.training.steps) | set_metadata(genesis) | (about or {})
    content = weights.content(module, {name: str(value) for name, value in stated.items()}, base)
    path.parent.mkdir(exist_ok=True)
    weights.write_tensors(path, *content)
    manifest = _manifest(content)
    Certificate(
        network=genesis.network.hex(),
        manifest=manifest,
        signatures={name: signed.hex() for name, signed in _signatures(genesis, manifest, KEYS).items()},
        changes=changes or {},
        left_out=LeftOutRun.of(genesis),
    ).save(beside(path))
    return path


def write_set(path, genesis, make, about=lambda _: {}, base=None):
    """Writes a main model and its set, and returns their modules by the member that each leaves out; "" is none."""
    modules = {name: make() for name in ("", *KEYS)}
    write_signed(path, genesis, modules[""], about(""), base=base)
    for name in KEYS:
        write_signed(model_without(path, name), without(genesis, name), modules[name], about(name), base=base)
    return modules


def begin(home, genesis):
    """Makes the run of this genesis the home's present one, as its node does."""
    replace_genesis(home, genesis, home.start if home.start.exists() else None)
    keep_inputs(home, genesis)


def finish(home, genesis, module, keys, personal=()):
    """Leaves in the home what its node stores at the end of the present run, signed by these keys of all members.

    The weights whose names end with one of `personal` are not signed.
    """
    steps = genesis.training.steps
    save_final(home, genesis, module, steps)
    forms = (final_content(home, genesis, module, steps, whole=whole) for whole in (True, False))
    manifest = _manifest(*forms, personal=personal)
    signed = ModelCertificate(manifest.digest, tuple(enumerate(_signatures(genesis, manifest, keys).values())))
    Certificate.of(home, genesis, manifest, signed).save(home.model_certificate)
    home.result.write_text(json.dumps({"network": genesis.network.hex(), "certified": True}))
