"""Runs a node beside the user's own training loop. This package implements `p2pnode.attach`.

A script calls `attachment.attach` and gets a `Network`. Behind it, `exchange` runs the `with` block, and `steps` and
`hooks` count the optimizer's steps. The other modules at the top each serve one feature, such as `evaluation` or
`balancing`. Each folder has one job:

- `background/` runs the node in a thread, and passes work between that thread and the script's.
- `weights/` reads, writes, copies and swaps the weights of the script's model in place.
- `distributed/` lets the processes that `torchrun` starts act as one member, also if FSDP2 has sharded the model.
- `probing/` runs a script up to its call of `attach`, so that a command learns which model the script trains.
- `checks/` warns of mistakes in a script, or refuses them. A check changes nothing.
- `guesses/` holds everything that `attach` infers about a script without being told. It is closed to new guesses.

An update is the change of the model that a member sends in one round of the recipe `consensus`. It passes through these
modules of `p2pnode`:

1. `protocols.rounds.sequence` enters the round and asks for an update. The node's worker thread then waits in
   `loop.background.learner`. The script has usually begun the round's steps already.
2. A hook of `loop.hooks` reports each `optimizer.step()` to `loop.exchange`. After the round's last step,
   `loop.background.node_thread` makes the loop wait. With overlap, `training.overlap` copies the weights instead, and
   the loop goes on.
3. `loop.weights.live_model` subtracts the common model, which all members compute alike, from the weights.
   `node.rounds.sections.update` adds the last round's rounding error, and `updates.payload` encodes the sum. The
   payload's other sections, such as the scores, follow it.
4. `storage.round_log` stores the update, and `storage.signer` signs its header. Once both are on disk, `network.mesh`
   sends the header to all peers.
5. Each peer requests the bytes in `protocols.rounds.transfers.downloads`, checks and stores them, and returns a signed
   echo.
6. `protocols.rounds.timing.patience` waits for late members. The members vote in `protocols.ballots` on which updates
   count.
7. `defence.consensus` aggregates these updates, and `defence.common_model` applies the result to the model. Every
   member gets the same bits.
8. `loop.weights.live_model` writes the new common model into the parameters, and `optimizer.step()` returns.
9. While the script trains, `node.rounds.round_worker` judges and records the round, and may save a checkpoint.
   `node.rounds.payloads` hashes the new state. The script waits for these only if the node needs its model before the
   next round, as for a score, or if the node is catching up.

With `fit` or a built-in task, `training.trainer` takes the place of this package. After the last round,
`protocols.rounds.sealing` collects a quorum's signatures on the model.
"""
