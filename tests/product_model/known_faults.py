"""The faults that the model finds and the product still has, each with the rules that show it.

Runs count these faults and go on. A test plays the rules of each and expects it to fail, so a fault
that is mended must leave this table.
"""

from __future__ import annotations

KNOWN_FAULTS = {
    "follower keeps the values of a former resolver": (
        "put_register", "follow", "set_policy", "follow", "set_policy", "follow", "set_policy",
    ),
}  # fmt: skip
