"""Implements the arithmetic of secure aggregation, with which members add up their updates without reading them.

`docs/specification/secure-aggregation.md` specifies the scheme. This package does no I/O and does not use torch.

Of n members, f may be Byzantine and t may pool what they know. The *origin*, the member that sends an update, rounds it
to an integer vector x. For each set T of t members it derives a secret seed s_T, and from that a mask r_T. It sends y =
x − Σ r_T, and gives s_T only to the members outside T. So any t members together lack one mask. The *payload* holds y,
the encrypted seeds, and proofs that x is not too long. Once a round is decided, the members remove the masks from the
sum alone.

- `scheme` defines the sizes and the layout of a payload.
- An origin calls `rounding.rounded` and then `origin.mask`.
- Its peers check the result with `payload.Payload`, and add up the decided payloads with `opening.Opening`.
- `seeds` wraps the cryptographic libraries, `proof` has the polynomials of the proofs, `votes` the vote on the updates'
  length, and `kernels` the compiled loops. `p2pnode.defence.masked` turns the opened sum into an aggregate.

With shared noise (`docs/specification/shared-noise.md`), x comes from `rounding.with_noise`, and opening the sum needs
a common random value from `coin`.
"""
