"""The file that proves to anyone with the genesis that a quorum signed a model.

It lies beside the model, not in it: sites may hold the signatures of different quorums, and their models' files must be
equal. Any site's certificate fits every site's file.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field

from p2pnode.config.genesis import Digest, Genesis, Name
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.config.leave_one_out import allows_steps, without
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, P2PNodeError, WireError, disk_errors
from p2pnode.legacy.formats import Format
from p2pnode.node.membership.decisions import decision_of, successor
from p2pnode.node.rounds.certified.manifest import Manifest
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.messages import ModelCertificate
from p2pnode.storage.homes.run_sets import main_run
from p2pnode.storage.json_records import save_json
from p2pnode.system.network_name import network_name
from p2pnode.system.user_files import read_json
from p2pnode.training.parameters import weights

FORMAT = Format("certificate", 2)

_BYTES_MAX = 2**24
"""Enough for 100,000 named weights."""

_AGAIN = "get the model and its certificate again from a member"

Hex = Annotated[str, Field(pattern=r"^([0-9a-f]{2})+$", description=_AGAIN)]


class NotCertified(P2PNodeError):
    """A certificate does not prove that this network made this model."""

    code = "certificate.does-not-hold"


class LeftOutRun(Settings):
    """A LeftOutRun names the member that had no effect on a model, and the main run whose set has that model.

    The run's genesis follows from these values and the main run's last genesis. Every signature is on its hash, so no
    signature holds with other values.

    Args:
        member: the name of the member.
        main: the hash of the network with which the main run finished.
        steps: the rounds with which the run began. It has fewer if it stopped early.
    """

    member: Name
    main: Digest
    steps: Annotated[int, Field(ge=1, le=10**9)]

    @classmethod
    def of(cls, genesis: Genesis) -> Self | None:
        """Returns the values of the run that has this genesis, or None if that run leaves nobody out."""
        if genesis.left_out is None:
            return None
        return cls(member=genesis.left_out.member, main=genesis.left_out.main, steps=genesis.planned_steps)


class Certificate(Settings):
    """A quorum's signatures on a manifest.

    Args:
        network: the hash of the network that finished.
        signatures: by member.
        changes: the encoded decisions that led to this network, by the hash of the network that each ended. A run
            that leaves a member out also has those of its main run.
        left_out: who had no effect on the model; None if it is the network's model.
    """

    network: Digest
    manifest: Manifest
    signatures: dict[Name, Hex]
    changes: dict[Digest, Hex]
    left_out: Annotated[LeftOutRun | None, Field(exclude_if=lambda run: run is None)] = None

    @classmethod
    def of(cls, home: Home, genesis: Genesis, manifest: Manifest, signed: ModelCertificate) -> Self:
        main = main_run(home, genesis)
        changes = ({} if main is None else _decisions(main.files)) | _decisions(home)
        return cls(
            network=genesis.network.hex(),
            manifest=manifest,
            signatures={genesis.members[member].name: signature.hex() for member, signature in signed.signatures},
            changes={network: decision for network, decision in changes.items() if decision},
            left_out=LeftOutRun.of(genesis),
        )

    @classmethod
    def load(cls, path: Path) -> Self:
        """Raises `ConfigError` if the file is missing, damaged, or of a later release."""
        missing = (
            "copy it with the model: `p2pnode export` writes it once the network has certified its final model. Only "
            "a network with --recipe consensus or --certify does"
        )
        return check(cls, FORMAT.content(read_json(path, _BYTES_MAX, missing, _AGAIN), path), path)

    def save(self, path: Path) -> None:
        save_json(path, FORMAT, self.model_dump(), indent=2)

    def networks_from(self, genesis: Genesis) -> list[Genesis]:
        """Returns this network and those that its members changed it into, up to the network of the certificate.

        If the model leaves a member out, the genesis may also be one of the main run. The result then begins with the
        first network of the run without that member.

        Raises:
            NotCertified: if the certificate's decisions do not lead there, or it names another member as left out.
        """
        stated, given = self.left_out, genesis.left_out
        if given is not None and (stated is None or (stated.member, stated.main) != (given.member, given.main)):
            raise NotCertified(
                f"the genesis is that of a run without {given.member}, and the certificate does not name that run",
                remedy="name the genesis of the main run. A home has it in runs/N/genesis.json, where `p2pnode runs "
                "HOME` shows N",
                code="certificate.other-network",
            )
        if stated is not None and given is None:
            genesis = _first_without(self._way(genesis, stated.main)[-1], stated)
        networks = self._way(genesis, self.network)
        if LeftOutRun.of(networks[-1]) != stated:
            raise _false_run()
        return networks

    def _way(self, genesis: Genesis, end: str) -> list[Genesis]:
        """Returns this network and those into which the certificate's decisions changed it, up to the hash `end`.

        An upgrade needs no decision, since it follows from the genesis alone.
        """
        networks = [genesis]
        while (network := genesis.network.hex()) != end:
            if network not in self.changes and genesis.is_outdated:
                networks.append(genesis := genesis.upgraded())
                continue
            if network not in self.changes:
                raise NotCertified(
                    f"the certificate is of network {network_name(end)}, and shows no way there from "
                    f"{network_name(networks[0].network)}",
                    remedy="name the genesis with which the model's network finished. A home has that of an earlier "
                    "run in runs/N/genesis.json",
                    code="certificate.other-network",
                )
            try:
                genesis = successor(genesis, decision_of(bytes.fromhex(self.changes[network])))
            except (WireError, ConfigError) as error:
                raise NotCertified(
                    f"network {network_name(network)} did not decide its change",
                    remedy=_AGAIN,
                    code="certificate.undecided-change",
                ) from error
            networks.append(genesis)
        return networks

    def signed_in(self, genesis: Genesis) -> Genesis:
        """The network whose quorum signed the manifest: this one, or one that its members changed it into.

        It trusts the keys in `genesis`. A quorum of them can sign any model or change, also after they were replaced.
        Only a later genesis shows that, as a forged certificate would leave the true change out.

        Raises:
            NotCertified: if there is none.
        """
        genesis = self.networks_from(genesis)[-1]
        index = {member.name: place for place, member in enumerate(genesis.members)}
        signatures = sorted(
            (PeerId(index.get(name, -1)), bytes.fromhex(signed)) for name, signed in self.signatures.items()
        )
        keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
        claim = ModelCertificate(self.manifest.digest, tuple(signatures))
        if not claim.holds(genesis.network, genesis.training.steps, genesis.committee, keys):
            raise NotCertified(
                f"the certificate has a false signature, or fewer than {genesis.committee.echo_quorum}",
                remedy=_AGAIN,
                code="certificate.invalid-signatures",
            )
        return genesis


def _decisions(home: Home) -> dict[str, str]:
    with disk_errors(home.changes):
        return {path.name: path.read_bytes().hex() for path in sorted(home.changes.glob("[0-9a-f]" * 64))}


def _first_without(main: Genesis, run: LeftOutRun) -> Genesis:
    """Returns the first genesis of a run in the set of the main run that finished with this genesis."""
    if run.member not in {member.name for member in main.members} or not allows_steps(main, run.steps):
        raise _false_run()
    return without(main, run.member, run.steps)


def _false_run() -> NotCertified:
    return NotCertified(
        "the certificate states a member that is left out, or a number of rounds, that the run cannot have had",
        remedy=_AGAIN,
        code="certificate.false-left-out",
    )


@dataclass(frozen=True, slots=True)
class Verified:
    """What a certificate proves of a file or a folder.

    Args:
        uncovered: the weights of which every site has its own.
        part: the submodule that a folder holds, if the signed model wraps it.
        adapter: whether a folder holds only an adapter. Its base model is then not checked.
        unsigned_files: all else in a folder, except the record of contributions. The loader's configuration counts also
            if it is missing, because the loader may then take defaults.
        absent: signed weights that a folder leaves to its loader: copies of others, an adapter's base, and all
            outside `part`.
        left_out: the member that had no effect on the model. It is None only for the network's model.
        main_network: with `left_out`, the hash of the network with which the main run finished.
        planned_steps: with `left_out`, the rounds with which the run began.
        unsigned_metadata: the entries of a folder's metadata whose value, or absence, nothing proves.
    """

    model: str
    digest: str
    network: str
    task: str
    step: int
    members: int
    signers: list[str]
    uncovered: list[str]
    part: str
    adapter: bool
    unsigned_files: list[str]
    absent: list[str]
    left_out: str | None = None
    main_network: str | None = None
    planned_steps: int | None = None
    unsigned_metadata: list[str] = field(default_factory=list)


def beside(model: Path) -> Path:
    """Where the certificate of a model's file is. A folder has it inside."""
    return model / "model.certificate" if model.is_dir() else model.parent / f"{model.name}.certificate"


def record_beside(model: Path) -> Path:
    """Returns the path of the record of contributions of a model's file. A folder has it inside."""
    return model / "model.contributions" if model.is_dir() else model.parent / f"{model.name}.contributions"


def verify_model(model: Path, genesis: Genesis, certificate: Path | None = None) -> Verified:
    """Check that a quorum signed a file, or the weights in a folder. It needs no network, and no code of the model.

    It also accepts a model that leaves a member out, by its own genesis or its main run's; see `Verified.left_out`.

    Raises:
        ConfigError: if a file is missing or unreadable.
        NotCertified: if the certificate does not prove it.
    """
    # A running node writes certificates, but verifies no file.
    from p2pnode.node.rounds.certified import folder_metadata, folders

    file = folders.weights_file(model) if model.is_dir() else model
    tensors, metadata = weights.read(file, as_stored=True)
    proof = Certificate.load(certificate or beside(model))
    last, manifest = proof.signed_in(genesis), proof.manifest
    unsigned: set[str] = set()
    if file == model:
        part, difference, absent = folders.FolderCheck("", manifest.difference(tensors, metadata), [])
    else:
        trained = 0 if last.training.model is None else last.training.model.parameters
        part, difference, absent = folders.compare(manifest, file, tensors, trained)
        if folder_metadata.OUTLINE not in metadata:
            unsigned = metadata.keys() - {"format"} | ({"data"} if last.training.data else set())
        elif not (difference or folder_metadata.are_signed(manifest, metadata, file)):
            difference = "the metadata of its weights are not those that the members signed"
    if difference:
        raise NotCertified(f"{model}: {difference}", remedy=_AGAIN, code="certificate.other-model")
    run, accounted_for = proof.left_out, {file, beside(model), record_beside(model)}
    other_files = set() if file == model else {*model.iterdir(), folders.config_file(file)} - accounted_for
    return Verified(
        model=str(model),
        digest=manifest.digest.hex(),
        network=proof.network,
        task=last.training.task,
        step=last.training.steps,
        members=len(last.members),
        signers=sorted(proof.signatures),
        uncovered=sorted(name for name, digest in manifest.weights.items() if digest is None),
        part=part,
        adapter=file != model and folders.is_adapter(file),
        unsigned_files=sorted(path.name for path in other_files),
        absent=absent,
        left_out=None if run is None else run.member,
        main_network=None if run is None else run.main,
        planned_steps=None if run is None else run.steps,
        unsigned_metadata=sorted(unsigned),
    )
