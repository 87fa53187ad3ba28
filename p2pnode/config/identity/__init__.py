"""This package stores a node's private key, signs with it, and verifies the signatures of other members."""
