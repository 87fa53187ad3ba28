"""Runs a node beside the user's own training loop: `p2pnode.attach`.

One update of `consensus` passes through these modules of `p2pnode`:

1. `protocols.rounds.sequence` enters the round, and asks for an update. The worker's thread waits in
   `loop.background.learner`.
2. A hook of `loop.hooks` reports each `optimizer.step()` to `loop.exchange`. After the last one of the round,
   `loop.background.node_thread` holds the loop. With overlap, `training.overlap` copies the weights instead, and the
   loop goes on.
3. `loop.weights.live_model` subtracts the common model from the weights. `node.rounds.learning` adds the last round's
   rounding error, and `updates.payload` encodes the sum.
4. `storage.round_log` stores the update, and `storage.signer` signs its header. Once both are on disk, `network.mesh`
   sends the header to all peers.
5. Each peer requests the bytes in `protocols.rounds.transfers.downloads`, checks and stores them, and returns a signed
   echo.
6. `protocols.rounds.timing.patience` waits for late members. The members vote in `protocols.ballots` on which updates
   count.
7. `updates.rule` aggregates these, and `updates.common_model` takes the outer step, with the same bits everywhere.
8. `loop.weights.live_model` writes the new model into the parameters, and `optimizer.step()` returns.

With `fit` or a built-in task, `training.trainer` takes the place of this package. After the last round,
`protocols.rounds.sealing` collects a quorum's signatures on the model.
"""
