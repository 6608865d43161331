"""Encodes the survey of a team as plain values."""

from __future__ import annotations

from typing import Any

from crdtmem.api.team_survey import Listed, Survey
from crdtmem.api.wire.values import checked


def encode_survey(survey: Survey) -> tuple[Any, ...]:
    """Return a survey as plain values."""
    return *[[*map(tuple, topics)] for topics in survey[:3]], *survey[3:]


@checked
def decode_survey(body: Any) -> Survey:
    """Rebuild a survey. Raises ``MalformedFrame``."""
    standing, related, others = ([Listed(*row) for row in rows] for rows in body[:3])
    return Survey(standing, related, others, *body[3:8])
