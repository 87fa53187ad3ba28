"""Records the peers' faults, scores, bans and proofs, and keeps them over a restart.

Fault counts last as long as the process. Proofs of equivocation are saved forever, one per accused, each with the
genesis that verifies it. Scores and bans (`p2pnode.network.peer_scores`) share one file. Methods that save return a
job, and the caller chooses when and in which thread to run it.
"""

import time
from collections import Counter
from collections.abc import Callable

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import WireError
from p2pnode.legacy.formats import CONDUCT, EVIDENCE
from p2pnode.monitoring.log import Log
from p2pnode.network.codec import decode_evidence, encode_evidence
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.assembly import bans_max
from p2pnode.node.membership.decisions import replaced_networks
from p2pnode.node.membership.equivocators import describe_proof, stored_proofs
from p2pnode.outputs.status import FaultJson, ProofJson
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import PeerId, Verify
from p2pnode.system.files import exists, make_folder, replace_file, write_all

type Job = Callable[[], None]


class FaultLog:
    """The faults of all members, as one node sees them.

    Args:
        home: holds the files of proofs and scores.
        genesis, config: give the members, and the duration of a ban.
        verify: checks the signatures in a proof.
        log: reports new faults, and saved files that cannot be used.
    """

    def __init__(self, home: Home, genesis: Genesis, config: NodeConfig, verify: Verify, log: Log) -> None:
        self._home = home
        self._genesis = genesis
        self._log = log
        self._own_name = config.name
        self._networks = [one.network for one in (genesis, *replaced_networks(home, genesis))]
        """An upgrade keeps the members, so it keeps the proofs and bans too."""
        self.faults: Counter[tuple[PeerId, Fault]] = Counter()
        self.proofs = self._load_proofs(verify)
        self._stored = stored_proofs(home, genesis)
        self.scores = self._load_scores(config)
        self.scores_saved = True
        """Whether the file holds the current scores."""

    def record(self, report: ReportFault) -> Job | None:
        """Count a fault, and log the first of its kind. Returns the job that saves a new proof, if there is one."""
        peer, fault = report.peer, report.fault
        self.scores_saved = False
        self.faults[peer, fault] += 1
        if self.faults[peer, fault] == 1:
            self._log.warning("fault", peer=self._name(peer), fault=fault.value)
            if self._name(peer) == self._own_name:
                self._log.error(
                    "another process signs with this node's key",
                    code="run.key-in-use",
                    remedy="stop it, and replace the key",
                )
        proof = report.evidence
        if proof is None or peer in self.proofs:
            return None
        self.proofs[peer] = proof
        return lambda: self._save_proof(peer, proof)

    def snapshot(self) -> list[FaultJson]:
        """The fault counts, for `/status`."""
        ordered = sorted(self.faults.items(), key=lambda item: (item[0][0], item[0][1].value))
        return [{"peer": self._name(peer), "fault": fault.value, "count": count} for (peer, fault), count in ordered]

    def evidence(self) -> list[ProofJson]:
        """Returns the run's proofs, one for each accused, with those from before the network changed. Thread-safe."""
        new = [
            describe_proof(self._home, self._name(peer), proof) for peer, proof in sorted(self.proofs.copy().items())
        ]
        return list({proof["accused"]: proof for proof in (*self._stored, *new)}.values())

    def save_scores_job(self) -> Job:
        """The job that saves scores and bans.

        It runs at each ban, at intervals, and at the end. So a crash loses fewer faults than a ban takes.
        """
        self.scores_saved = True
        saved = self.scores.dump(self._genesis.network, time.monotonic(), time.time())
        return lambda: replace_file(self._home.peer_scores, lambda fd: write_all(fd, saved))

    def _save_proof(self, peer: PeerId, proof: Equivocation) -> None:
        path, genesis = self._home.proof(self._name(peer)), self._home.proof_genesis(self._name(peer))
        make_folder(path.parent)
        replace_file(genesis, lambda fd: write_all(fd, self._genesis.public.text.encode()))
        replace_file(path, lambda fd: write_all(fd, encode_evidence(proof)))

    def _load_proofs(self, verify: Verify) -> dict[PeerId, Equivocation]:
        """Load the saved proofs, by accused. A damaged one is ignored, and the next proof replaces it."""
        proofs = {}
        for peer in self._genesis.committee.members:
            path = self._home.proof(self._name(peer))
            if not exists(path):
                continue
            data = path.read_bytes()
            EVIDENCE.refuse_newer_mark(data, path)
            try:
                proof = decode_evidence(data)
            except WireError as error:
                self._log.warning("evidence discarded", file=path.name, reason=str(error))
                continue
            if proof.accused == peer and any(proof.holds(network, verify) for network in self._networks):
                proofs[peer] = proof
            else:
                self._log.warning("evidence discarded", file=path.name, reason="it proves nothing here")
        return proofs

    def _load_scores(self, config: NodeConfig) -> PeerScores:
        """Load the saved scores. A damaged file is ignored, because nothing depends on it."""
        committee = self._genesis.committee
        max_banned = bans_max(committee, self._genesis.resolved_recipe)
        scores = PeerScores(committee.n, max_banned, config.ban_s, config.score_half_life_s)
        try:
            saved = self._home.peer_scores.read_bytes()
        except FileNotFoundError:
            return scores
        except OSError as error:
            self._log.warning("peer scores discarded", reason=error.strerror)
            return scores
        CONDUCT.refuse_newer_mark(saved, self._home.peer_scores)
        if not any(scores.restore(saved, network, time.monotonic(), time.time()) for network in self._networks):
            self._log.warning("peer scores discarded", reason="damaged, or of another network")
        return scores

    def _name(self, peer: PeerId) -> str:
        return self._genesis.members[peer].name
