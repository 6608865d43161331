"""Counts the words of the topic ``words`` with Quix Streams: ``quix_counter.py ADDRESS STATE``."""

from __future__ import annotations

import sys
from typing import Any


def count(_: str, state: Any) -> str:
    """Return how often the record's key has come."""
    state.set("count", total := state.get("count", 0) + 1)
    return str(total)


def main(address: str, folder: str) -> None:
    """Run until SIGTERM."""
    from quixstreams import Application

    app = Application(
        address, consumer_group="counter", auto_offset_reset="earliest", state_dir=folder
    )
    words = app.dataframe(app.topic("words", value_deserializer="str"))
    words.apply(count, stateful=True).to_topic(app.topic("counts", value_serializer="str"))
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
