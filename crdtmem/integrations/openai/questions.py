"""``Questions``: finds the user's new messages in a run of the OpenAI Agents SDK.

The last message of the input is always new. The unanswered messages before it are new only if the
program has passed them to this run: a session also keeps the messages that a guardrail or a
provider has blocked, and the node may not have received their rejection yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from agents import ItemHelpers

from crdtmem.agent import Message, as_sent, message_of, unanswered, user_texts


class Questions:
    """The user's new messages of one run, as the program's input filter has left them."""

    def __init__(self, message_id: str) -> None:
        self.added: list[Message] = []
        """The unstored messages that have joined the run since its start, and got an answer."""
        self.is_rewritten = False
        """Whether a handoff has taken the last message out of the input that a pause saves."""
        self._message_id = message_id
        self._input: list[Any] | None = None
        self._own: list[str] = []
        self._asked: list[Message] = []
        self._filtered: tuple[list[str], list[str]] = [], []
        self._joining: list[Message] = []
        self._joined: list[Message] = []

    def note_own(self, given: Any) -> None:
        """Note the input that the program has passed. A resumed run has none."""
        self._own = [one.text for one in unanswered(given)]

    def note_input(self, given: Any) -> None:
        """Keep the first input, with the session's history; a handoff may rewrite it."""
        if self._input is not None:
            texts = [[one.text for one in unanswered(some[-1:])] for some in (given, self._input)]
            self.is_rewritten = texts[0] != texts[1]
            return
        self._input = items = ItemHelpers.input_to_new_input_list(given)
        asked, count = unanswered(items), max(len(self._own), 1)
        earlier = [one for one in asked[-count:-1] if one.text in self._own]
        last = [one._replace(id=self._message_id or one.id) for one in asked[-1:]]
        self._asked = [*earlier, *last]

    def note_judged(self, given: Any) -> None:
        """Take the input from a guardrail that has run before all hooks."""
        if self._input is None:
            self.note_input(given)

    def keep_only(self, pending: Sequence[Message]) -> None:
        """Leave out the earlier messages that the turn has not taken, as it knows of a block."""
        self._asked[:-1] = [one for one in self._asked[:-1] if one in pending]

    def note_joining(self, items: Sequence[Any]) -> None:
        """Note the messages of an ``input_queue`` or ``add_input`` that the next call may get."""
        self._joining = unanswered(items)

    def note_request(self, given: list[str], items: Sequence[Any]) -> None:
        """Note the ``items`` that the program's filter has made of a request with these texts."""
        sent = user_texts(items)
        if not any(one.text in self._filtered[0] for one in self._asked):
            self._filtered = given, sent
        self._joined = as_sent([one for one in self._joining if one.text in given], given, sent)

    def note_answer(self) -> None:
        """Note that the model has answered the last request."""
        self.added += self._joined
        self._joining, self._joined = [], []

    @property
    def first(self) -> list[Message]:
        """The messages that have begun the run."""
        return as_sent(self._asked, *self._filtered)

    @property
    def history(self) -> list[Any]:
        """The run's input, whose last message has the ``message_id``."""
        items = self._input or []
        if not self._asked:
            return items
        last = max(at for at, one in enumerate(items) if message_of(one).role == "user")
        return [*items[:last], self._asked[-1]]

    @property
    def unnamed_history(self) -> list[Any]:
        """The run's input as it was given."""
        return self._input or []
