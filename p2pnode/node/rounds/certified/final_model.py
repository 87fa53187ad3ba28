"""Turns a learner's model into the one that all members sign.

Training rounds make only the exchanged parameters equal. In the closing round, members pool their running statistics
and compare digests of all other weights, which a user's loop may have changed. So the manifest follows from the common
state, and honest members never wait for signatures on different ones.

Honest members vouch for a buffer only at its initial value. A step counter is therefore never signed, even if most
sites happen to agree on it. A buffer is a constant if all but f of the members that trained with it left it unchanged.
"""

import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import Log
from p2pnode.node.final_weights.saving import final_content, save_final
from p2pnode.node.rounds.certified.certificate import Certificate
from p2pnode.node.rounds.certified.manifest import Manifest, outline
from p2pnode.node.rounds.certified.rules import abstention, common_value, pooled_statistics
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId
from p2pnode.protocols.rounds.messages import ModelCertificate
from p2pnode.system.files import exists
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.normalisation import unlike_statistics
from p2pnode.training.parameters.personal import is_personal
from p2pnode.training.parameters.weights import Stored, content, plain_names, tensor_digest

_COMPARED_SAMPLES = 1000
"""A site compares its own statistics with the common ones on at most so many test samples."""

type Signed = Callable[[], ModelCertificate | None]
"""Returns the quorum's signatures on the final model, or None if the node does not have them."""


class FinalModel:
    """A node's part in the closing round; see `ExtraRound`.

    Payload and result are the shared running statistics as float32, a digest for each compared weight, and the outline
    of the file. Nothing of a personal layer is in them.

    Attributes:
        needs_round: whether the model has anything but exchanged parameters.
        trained: whether this process has taken a local step. The worker sets it.
        certified: whether a quorum has signed this site's model.
        failure: cause and remedy, if the network has finished without that.
    """

    def __init__(self, home: Home, genesis: Genesis, learner: Learner, log: Log) -> None:
        self._home, self._genesis, self._learner, self._log = home, genesis, learner, log
        tensors = content(learner.module, {}, None)[0]
        personal = {id(tensor) for name, tensor in tensors.items() if is_personal(name, learner.personal)}
        means = [layer.get_buffer("running_mean") for layer in learner.norm_layers]
        self._shared = np.repeat(
            np.array([id(mean) not in personal for mean in means] * 2, bool), [len(mean) for mean in means] * 2
        )
        self._first_means = next((mean for mean in means if id(mean) not in personal), None)
        running = [buffer for layer in learner.norm_layers for buffer in layer.buffers()]
        common = {id(tensor) for tensor in (*learner.exchanged, *running)}
        named = {name: id(tensor) for name, tensor in plain_names(tensors).items() if id(tensor) not in personal}
        self._common = [name for name in named if named[name] in common]
        self._compared = sorted(name for name in named if named[name] not in common)
        self._initial = self._initial_buffers(plain_names(tensors))
        self.trained = False
        self._numbers = int(self._shared.sum())
        self.length = self.result_length = 4 * self._numbers + DIGEST_BYTES * (len(self._compared) + 1)
        self.needs_round = len(tensors) > len(learner.exchanged)
        self.certified = False
        self.failure: str | None = None
        self._agreed: list[str | None] = [None]
        self._manifest: Manifest | None = None
        self._own_statistics: torch.Tensor | None = None

    def propose(self) -> bytes:
        self._own_statistics = self._learner.statistics()
        statistics: bytes = self._own_statistics.numpy()[self._shared].tobytes()
        tensors = self._content(whole=True)[0]
        digests = [*(self._vote(name, tensors[name]) for name in self._compared), outline(*self._content(whole=False))]
        return statistics + bytes.fromhex("".join(digests))

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        statistics = pooled_statistics([self._statistics(payload) for payload in payloads], f)
        digests = zip(*map(self._digests, payloads), strict=True)
        return statistics.tobytes() + b"".join(common_value(values, f) for values in digests)

    def compare_inputs(self, payloads: Mapping[PeerId, Payload]) -> None:
        """Warns of each member whose running statistics, with which its payload begins, show other inputs."""
        if self._first_means is not None:
            from p2pnode.node.rounds.certified.input_sizes import unlike_inputs

            members = self._genesis.members
            rows = {members[member].name: self._statistics(one.tobytes()) for member, one in payloads.items()}
            name = next((name for name, one in self._learner.module.named_buffers() if one is self._first_means), "")
            for reason in unlike_inputs(rows, name.rpartition(".")[0], len(self._first_means)):
                self._log.warning("inputs differ", reason=reason)

    def apply(self, result: bytes) -> None:
        self._agreed = [digest.hex() if any(digest) else None for digest in self._digests(result)]
        statistics = torch.empty(self._numbers, dtype=torch.float32, device="cpu")
        if not self._shared.all():
            statistics = self._learner.statistics()
        statistics.numpy()[self._shared] = self._statistics(result)
        self._learner.adopt_statistics(statistics)
        own, self._own_statistics, learner = self._own_statistics, None, self._learner
        if own is not None and self._numbers and self.trained:
            reason = unlike_statistics(learner.module, learner.norm_layers, own, statistics)
            if reason is not None and not self._is_as_good(statistics, own):
                self._log.warning("statistics differ", reason=reason)

    def _is_as_good(self, common: torch.Tensor, own: torch.Tensor) -> bool:
        """Returns whether this site's test loss shows that the common statistics do no harm. The model keeps them."""

        def loss_with(statistics: torch.Tensor) -> float:
            self._learner.adopt_statistics(statistics)
            seen = self._learner.evaluate(_COMPARED_SAMPLES)
            return math.nan if seen is None or seen.metric_only else seen.loss

        return not self._learner.scripted and loss_with(own) >= loss_with(common)

    def digest(self) -> Digest:
        """What the node signs, after the last round."""
        tensors, metadata = self._content(whole=True)
        *compared, short = self._agreed
        digests: dict[str, str | None] = dict.fromkeys(tensors)
        digests.update((name, tensor_digest(tensors[name])) for name in self._common)
        digests.update(zip(self._compared, compared, strict=True))
        whole = outline(tensors, metadata)
        self._manifest = Manifest(outlines=sorted({whole, short or whole}), weights=digests)
        return self._manifest.digest

    def keep(self, signatures: Signed) -> None:
        """Store the model and its certificate in the home, if the run has ended with one."""
        home, genesis, manifest, signed = self._home, self._genesis, self._manifest, signatures()
        if manifest is None:  # the node was removed before the end, or has failed already
            return
        if signed is None or signed.model != manifest.digest:
            self.fail(
                "too few members signed the model that this site made of the common state. Remedy: give all sites the "
                "same release and the same code of the model, and run `p2pnode members propose HOME --steps +1`"
            )
            return
        compact = self._learner.scripted  # as `attach` and `fit` leave it
        save_final(home, genesis, self._learner.module, genesis.training.steps, compact=compact)
        Certificate.of(home, genesis, manifest, signed).save(home.model_certificate)
        if self._compared and (difference := manifest.difference(*self._content(whole=True))):
            self.fail(f"at this site, {difference}. Remedy: take a peer's export")
            return
        self.certified = True
        self._log.info("model certified", digest=signed.model.hex())
        if differing := [name for name in self._compared if manifest.weights[name] is None]:
            self._log.warning(
                "sites differ",
                reason=f"training changed {len(differing)} weights that are not exchanged, such as {differing[0]}. The "
                "certificate does not cover them. Remedy: keep them outside the model, or name them personal",
            )

    def fail(self, reason: str) -> None:
        """The run ends without a certificate for this site's model."""
        self.failure = f"model not certified: {reason}"
        self._log.warning("model not certified", reason=reason)

    def _initial_buffers(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
        """The digests of the compared buffers before training. After a reconfiguration, only the file has them."""
        buffers = {name: tensors[name] for name in self._compared if not isinstance(tensors[name], torch.nn.Parameter)}
        start: Mapping[str, torch.Tensor] = Stored(self._home.start) if buffers and exists(self._home.start) else {}
        return {name: tensor_digest(start.get(name, buffer).to(buffer.dtype)) for name, buffer in buffers.items()}

    def _vote(self, name: str, tensor: torch.Tensor) -> str:
        """The digest of a compared weight; zeros for a buffer that training changes.

        A site that has just joined or restarted has only initial values. With f liars it could outvote the rest, so it
        abstains.
        """
        genesis, digest = self._genesis, tensor_digest(tensor)
        unsure = not self.trained and genesis.f > 0 and genesis.first_step < genesis.training.steps
        if name not in self._initial:
            return digest
        if digest != self._initial[name]:
            return bytes(DIGEST_BYTES).hex()
        return abstention(DIGEST_BYTES).hex() if unsure else digest

    def _content(self, *, whole: bool) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
        steps = self._genesis.training.steps
        return final_content(self._home, self._genesis, self._learner.module, steps, whole=whole)

    def _statistics(self, payload: bytes) -> Vector:
        return np.frombuffer(payload, np.float32, self._numbers)

    def _digests(self, payload: bytes) -> list[bytes]:
        return [payload[at : at + DIGEST_BYTES] for at in range(4 * self._numbers, self.length, DIGEST_BYTES)]
