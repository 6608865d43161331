"""Reads the report of simulated regions."""

from __future__ import annotations

import re

from crdtmem.testing import Regions, report


def events_of(regions: Regions) -> list[str]:
    """Return the lines below the title, without their times and their places in the source."""
    text = re.sub(r"  \(\w+\.py:\d+\)", "", report(regions))
    return [re.sub(r"^ *(\d+\.\d+ s)? *", "", line) for line in text.splitlines()[1:]]
