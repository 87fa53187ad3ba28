"""Runs `trimmed` and the other asynchronous recipes. This text follows one step from a gradient to the average.

Each of the n members keeps its own model, and up to f of them are Byzantine. In a step, a member trains, broadcasts its
model, gathers n−f models, and adopts their trimmed mean. Four objects share that work:

    `StepProtocol`    decides what happens next. It knows a vector only by its digest.
    `StepEngine`      adds the vectors, their transfers and the timers. Like the protocol, it does no I/O.
    `StepDriver`      hands the engine's jobs to a thread, and posts their results as events.
    `ComputeWorker`   runs the jobs in that thread, on the node's trainer.

The text describes the default settings. Each heading names the modules of `p2pnode` that its paragraph passes through.
Those of the protocols lie at the top of the repository.

**The gradient** (`protocols.steps.sequence`, `node.steps.step_engine`, `node.steps.step_driver`,
`node.steps.step_worker`, `training.local_step`, `training.trainer`, `training.optimizers.descent`).
`StepProtocol._begin_step` returns the job `ComputeUpdate`, which reaches `ComputeWorker.perform`. There
`LocalStep.train` calls `Trainer.step`, which takes the gradient g of a batch of the node's own data.
`PolyakMomentum.advance` computes the momentum m ← βm + (1−β)g, and `PolyakMomentum.descend` the model θ' = θ − γm. The
node only proposes θ'. Its own model is still θ.

**The proposal** (`node.steps.own_proposals`, `protocols.averaging`, `storage.signer`).
`ProposalStore.prepare` hashes θ' and saves it, so that the node proposes the same vector after a crash. The event
`UpdateReady` brings its digest to `StepProtocol._propose_update`, which calls `AveragingAgreement.start`. That has
`DurableSigner.sign` sign a header with the digest and the *slot*, which is the vector's place in the run. The signer
refuses a second header for a slot. All peers get the header as a `Proposal`, and the vector by a separate transfer.
If the model is large, `updates.chain` first rounds θ', so that only a short difference from the last proposal travels.

**The link** (`node.core`, `node.runtime.event_loop`, `node.runtime.driver`, `network.mesh`, `network.link`,
`network.channels`).
The protocol itself sends nothing. `NodeCore.handle` returns the proposal in the action `SendAll`, and
`Drivers.run_batch` first makes its signature durable. `Mesh.broadcast` then encodes it once, and gives the bytes to the
`ControlChannel` of each `Link`, which is a TLS connection. At the peer, that channel cuts the stream into frames within
the sender's rate limit, and `Link.message` decodes each. `NodeRuntime.received` posts the event `Received`, which goes
to the peer's own `NodeCore.handle` with the next batch. The vector takes the link's `VectorChannel`, so that it delays
no message. That channel asks `NodeCore.admit` before it allocates any memory for the vector.

**The signed echo** (`protocols.broadcasts.signed_echo`, `storage.vector_store`).
A peer answers with a signed `Echo` once it has the header, and `VectorStore.take` has found the vector finite. It
echoes only the origin's first header of the slot (`SignedEchoBroadcast._may_echo`), and its signer keeps that promise
across a crash. The origin verifies each echo (`SignedEchoBroadcast._echoed`). Once more than (n+f)/2 have signed,
`SignedEchoBroadcast._certify` sends their signatures to all as a `Certificate`. A member uses a peer's vector only with
its certificate, so no two honest members use different vectors of one origin.

**The quorum** (`protocols.gather`, `protocols.steps.patience`).
`Gather` runs one such broadcast for each member, and waits for n−f vectors, counting the node's own. It never
goes on with fewer. It cannot insist on more, since f members may stay silent, but `Patience` waits most of a step
for them. The protocol then returns the job `Aggregate`, and `StepEngine._compute` attaches the vectors.

**The trimmed mean** (`training.local_step`, `aggregation.rules.rotated`, `aggregation.rules.coordinate`).
`LocalStep.mix` passes the vectors to `aggregate_received`, which runs the network's rule. For each coordinate,
`trimmed_mean` drops the f lowest and the f highest values, and averages the rest. So the result lies within the range
of the honest values. By default, it does that in a rotated `Basis`, which spreads what only one member knows over
many coordinates. The event `Aggregated` reports the result.

Honest members may have gathered different vectors, so their results differ, but by less than their proposals did.
A step repeats this *sub-round* of broadcast, quorum and trimmed
mean as often as it takes to halve that spread, which depends only on n and f. `AveragingAgreement.aggregated` proposes
each result in the next sub-round. With f = 1, one sub-round suffices.

**The next model.**
After the last sub-round, `StepProtocol._end_step` returns the job `CommitModel`. `Trainer.adopt` makes the average the
new θ, and keeps the new momentum, which the node never sends. The next step begins.

The departures from this path live apart. `protocols.steps.catching_up` brings back a node that has restarted
or fallen behind. `protocols.steps.skipping` leaves a step that a power cut has made impossible, and
`protocols.steps.circles` limits the exchange to some neighbours in a large network.
"""
