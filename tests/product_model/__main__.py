"""Runs the model of the whole product, and prints what it has played, found and never seen.

A field under "fields never filled" was empty in every answer, so no step has reached the code that
fills it.
"""

from __future__ import annotations

import argparse
import json
import logging
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from tests.product_model.doors.relayed import Relayed
from tests.product_model.doors.released import released_door
from tests.product_model.machine import run_machine
from tests.product_model.product import DOORS, Record
from tests.product_model.step import RULES
from tests.support.capabilities import absence
from tests.support.postgres_server import DECODING, Postgres


def summary(record: Record) -> dict[str, Any]:
    return {
        "steps": record.rules.total(),
        "rules never drawn": sorted(RULES.keys() - record.rules.keys()),
        "answers by door": dict(record.answers),
        "tables packed before a call": record.packed,
        "fields never filled": record.fields.never_filled(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.product_model", description=__doc__)
    parser.add_argument("--runs", type=int, default=6, help="clusters, each with a new model")
    parser.add_argument("--steps", type=int, default=80, help="steps on each")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--released", action="store_true", help="add the previous release's client")
    parser.add_argument("--postgres", action="store_true", help="add PostgreSQL: a store, bridges")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    given = parser.parse_args()
    # The nodes warn of each peer that a rule stops.
    logging.disable(logging.WARNING)
    if given.released and (reason := absence("releases")):
        parser.error(reason)
    with (
        tempfile.TemporaryDirectory() as folder,
        released_door(Path(folder)) if given.released else nullcontext() as released,
        Postgres(*DECODING) if given.postgres else nullcontext() as server,
    ):
        doors = [*DOORS, *([released] if released else []), *([Relayed] if server else [])]
        record = Record(doors, server)
        try:
            run_machine(record, runs=given.runs, steps=given.steps, first_seed=given.seed)
        finally:
            told = summary(record)
            lines = [f"{name}: {json.dumps(value)}" for name, value in told.items()]
            print(json.dumps(told) if given.json else "\n".join(lines))


if __name__ == "__main__":
    main()
