"""Trains the model on one site's own data. Other packages exchange and aggregate the results.

The subpackages are:

- `tasks` defines what a node trains: a model with its data, loss and metric, either built in or the user's own.
- `datasets` reads all forms of data sets, gives each node its part, and forms batches.
- `parameters` lays out a model's weights as one flat vector, copies them between devices, and stores them in files.
- `optimizers` takes a local step with the built-in SGD or a user's optimizer, and undoes a step that failed.
- `differential_privacy` clips each sample's gradient, adds noise, and accounts for the privacy budget.
- `evaluation` scores a model on test samples.

The modules at the top join these parts into the training of a node. Begin reading at `learner` and `trainer`.

- `learner` is the interface through which a node uses whatever trains its model: the built-in `trainer`, or the user's
  own loop.
- `local_step` does a node's local work in one step of an asynchronous recipe: gradients, descent and aggregation.
  `stepped_learner` lets any learner serve the asynchronous recipes that exchange models.
- `minibatches` draws the batch of each step, `balance` corrects for a site's label skew, and `devices` chooses the CPU
  or the GPUs.
- `overlap` and `run_ahead` let a site train on while its round is exchanged.
- `opening` describes what the members agree on in a round before training, such as statistics of their data.
- `rehearsal` tries a task before its first step, and refuses one that would train wrongly. `notices` and `weighting`
  warn about choices that have no effect or do harm.
- `preconditioning` implements pre-conditioned gradient descent (IPG), and `batched_gradients` computes the gradients of
  many simulated nodes together.
"""
