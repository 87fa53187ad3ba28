"""This package holds what the members of a network agree on, and what each site decides for itself.

The modules at the top hold what a network agrees on:

- `genesis` defines the genesis, the file that lists the members, the number f of Byzantine members that they tolerate,
  the recipe and the learning task. Begin here.
- `recipe`, `recipe_templates`, `consensus` and `circles` say what the nodes exchange, and how they aggregate it.
- `secure_aggregation`, `shared_noise` and `private_schedule` derive the parameters of masks and privacy noise.
- `data_schema` says what every site's data must look like.
- `settings/` declares each setting of a genesis once, with its flag, its default and its conflicts.
- `draft` computes the values of a new genesis, and `changes` derives the next genesis from a change of the network.

Two folders hold what a site owns:

- `identity/` has the node's private key, its passphrase, and the code that signs and verifies.
- `site/` has the node's home folder, its `node.toml`, the site's policy, and the list of all that leaves the site.
"""
