"""Makes up parts of a status, for tests of what shows them."""

from pathlib import Path

from p2pnode.config.site.home import Home


def proof(accused, *, home="runs/testnet/node0", expelled=False):
    place = Home(Path(home))
    return {
        "accused": accused,
        "step": 7,
        "exchange": 0,
        "sub_round": 0,
        "digests": ["aa" * 32, "bb" * 32],
        "file": str(place.proof(accused)),
        "check": place.proof_command(accused),
        "expelled": expelled,
    }
