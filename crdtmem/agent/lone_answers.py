"""Decides whether an answer that names no turn belongs to a turn that has forgotten something.

A process takes such an answer for that of its own latest turn. Other processes may have served the
conversation since, and their answers must not be withheld as confirmations.
"""

from __future__ import annotations

from collections.abc import Sequence

from crdtmem.agent.open_turns import OpenTurn
from crdtmem.agent.participant import Participant
from crdtmem.api.facts.messages import Message, questions_in
from crdtmem.api.session import Session
from crdtmem.learning.forget_requests import UNANSWERED_US
from crdtmem.learning.matters import is_about


async def follow_later_turn(
    speaker: Participant, session: Session, turn: OpenTurn | None, said: Sequence[Message]
) -> bool:
    """Return whether some answers are not those of a ``turn`` that has forgotten something."""
    turns, number = speaker.turns, turn.number if turn else -1
    forgetting = turns.forgetting(number)
    if not (said and forgetting.at_us) or questions_in(said):
        return False
    if session._backend.now_us() - forgetting.at_us > UNANSWERED_US:
        return True
    requests = speaker.requests(session)
    if not await requests.has_later_question(turn and turn.began):
        return False
    if turn and turns.is_answered(number):
        return True
    question, matters = str(await requests.last_question()), forgetting.matters
    if turn and turn.is_begun_by(question):
        return False  # The turn has stored its own message after the tool.
    # The confirmation may be slower than the user's next message.
    return is_about(question, matters) or not any(is_about(one.text, matters) for one in said)
