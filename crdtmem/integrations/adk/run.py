"""``Run``: follows an invocation of ADK, and ends its turn by what has become of it.

The user's message stays pending until a final response or the end of the run, since a provider
may block at the end of a stream, or after a tool.
"""

from __future__ import annotations

from typing import Any, Literal

from google.adk.events import Event
from google.adk.utils import _sync_runner

from crdtmem import Turn
from crdtmem.agent import as_sent, is_broken_off, is_outage, user_texts, was_blocked
from crdtmem.integrations.adk.events import (
    follows_user,
    is_block,
    own_events,
    questions_in,
    turns_in,
)
from crdtmem.integrations.adk.requests import said_in


def is_called_by_tool() -> bool:
    """Return whether a tool of any agent has started the caller. ADK has no public way to tell."""
    current = getattr(_sync_runner, "_SYNC_CALLABLE_CONTEXT", None)
    return bool(current and getattr(current.get(), "function_call_id", None))


class Run:
    """The turn of one invocation."""

    def __init__(self, turn: Turn) -> None:
        self.turn = turn
        self._first_request: tuple[str, list[str], Any] | None = None
        """Until the model has accepted the user's message: its agent, given texts and request."""
        self._answering: set[str] = set()
        """The agents that have got memories, and have not given their final response."""
        self._last_call: Literal["asked", "down", "failed", "going on", "answered"] = "asked"
        """A model is ``down`` after an outage. Any other failure may be that of a filter."""

    def expect(self, context: Any, request: Any) -> None:
        """Make the user's messages pending, and keep the request that shows their last form."""
        asked, given = questions_in(own_events(context)), user_texts(said_in(request))
        if asked and asked[-1].text not in given and follows_user(context):
            given[-1:] = [asked[-1].text]  # An earlier plugin has rewritten it.
        self.turn.pending, self._first_request = asked, (context.agent_name, given, request)

    def note_call(self, agent: str) -> None:
        """Note that an agent has got memories."""
        self._answering.add(agent)
        self._last_call = "asked"

    async def note_response(self, agent: str, response: Any) -> None:
        """Note a model's response, or a part of it."""
        if is_block(response):
            self._answering.discard(agent)
            await self.turn.areject()
        elif is_broken_off(response.error_code):
            self._last_call = "down"
        else:
            parts = (response.content and response.content.parts) or ()
            goes_on = response.partial or any(one.function_call for one in parts)
            self._last_call = "going on" if goes_on else "answered"
            if self._first_request is not None and self._first_request[0] == agent:
                self._note_sent()

    def _note_sent(self) -> None:
        """Keep the user's messages in the form that the model has got."""
        if self._first_request is not None:
            _, given, request = self._first_request
            self._first_request = None
            self.turn.pending = as_sent(self.turn.pending, given, user_texts(said_in(request)))

    async def note_model_error(self, error: BaseException) -> None:
        """Note a failed call of a model. ADK calls no further hook after a cancellation."""
        self._last_call = "down" if is_outage(error) else "failed"
        if was_blocked(error):
            await self.turn.areject()
        elif not isinstance(error, Exception):
            await self.accept()

    async def accept(self) -> None:
        """Store the user's message, if it has reached the model and the turn is open."""
        if self._last_call == "down":
            self._note_sent()
        if self.turn.state == "open" and self._first_request is None:
            await self.turn.aaccept()

    async def store_answer(self, event: Event) -> None:
        """Store the turn, if an event is the final response of an agent that has got memories."""
        if not (event.author in self._answering and event.is_final_response() and event.content):
            return
        self._answering.remove(event.author)
        if self._first_request is not None and self._last_call in ("down", "failed"):
            await self.accept()
            await self.turn.aabandon("its model has failed")
        elif self._first_request is not None or is_block(event):
            await self.turn.areject()  # A guard has answered in place of the model.
        elif self.turn.state in ("open", "finished"):
            for answer in turns_in([event]):
                await self.turn.for_agent(event.author).afinish(answer)

    async def end(self, events: list[Event], error: Exception | None) -> None:
        """End the turn. Its message is stored if it has reached the model."""
        for event in reversed(events):
            await self.store_answer(event)
        is_unsent = self._first_request is not None and self._last_call == "asked"
        if error is not None and (is_unsent or self._last_call == "answered"):
            await self.turn.areject()  # Only a guard raises before the model, or after its answer.
        await self.accept()
        await self.turn.aabandon(
            f"its run has failed with {type(error).__name__}" if error else "its run has no answer"
        )
