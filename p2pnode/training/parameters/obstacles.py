"""Describes why p2pnode cannot store or exchange a tensor, for a caller that knows the tensor's name."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Obstacle:
    """States why a tensor cannot be stored in a file or exchanged with peers. The caller turns it into an error.

    Attributes:
        text: The cause, worded to follow the tensor's name, such as "is not dense".
        remedy: The change that the user can make to remove the obstacle.
        code: The code of the error, such as `model.parameter-not-dense`.
    """

    text: str
    remedy: str
    code: str
