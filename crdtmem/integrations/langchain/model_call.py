"""``ModelCall``: sees a request as it reaches the model, after the innermost middleware.

Only there is it known which words have passed the guards, and whether the provider caches at
breakpoints: the middleware that turns caching on may be listed after ours.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import convert_to_messages

from crdtmem.agent import (
    Message,
    as_sent,
    mark_in,
    openai_mark,
    user_texts,
    was_blocked,
    with_breakpoints,
)


class ModelCall(BaseCallbackHandler):
    """Collects the messages that reach a model, and sets breakpoints before the memories."""

    run_inline = True

    def __init__(self) -> None:
        self.messages: list[Any] = []
        self.is_blocked = False
        """Whether a provider has blocked the last request, whatever middleware makes of that."""
        self.has_failed = False
        """Whether the model itself has raised an error for the last request."""
        self._copies: list[tuple[Any, Any]] = []
        self._tagged = ""

    def markable(self, history: Sequence[Any], tagged: str) -> list[Any]:
        """Return copies of the messages before the ``tagged`` memories, to be marked later."""
        self._copies, self._tagged = [(one.model_copy(), one.content) for one in history], tagged
        return [copy for copy, _ in self._copies]

    def on_chat_model_start(
        self, serialized: Any, messages: Any, *, invocation_params: Any = None, **_: Any
    ) -> None:
        """Note a request, and mark our own copies in it."""
        sent = messages[0]
        self.messages += sent
        for copy, content in self._copies:
            copy.content = content  # A fallback may have another provider.
        ends = [at for at, one in enumerate(sent) if self._copies and self._tagged in one.text]
        if not ends or (found := _mark(invocation_params or {}, sent[ends[-1] :])) is None:
            return
        own = {id(copy) for copy, _ in self._copies}
        marked = with_breakpoints(sent, ends[-1], found[0], elsewhere=found[1])
        for message, changed in zip(sent, marked, strict=True):
            if id(message) in own:
                message.content = changed.content

    def on_llm_end(self, response: Any, **_: Any) -> None:
        """Note whether a provider has blocked a request with an answer."""
        answers = [one for choices in response.generations for one in choices[:1]]
        self.is_blocked = any(was_blocked([one, one.generation_info]) for one in answers)
        self.has_failed = False

    def on_llm_error(self, error: BaseException, **_: Any) -> None:
        """Note whether a provider has blocked a request with an error."""
        self.is_blocked, self.has_failed = was_blocked(error), True

    @contextmanager
    def unless_reported(self, sent: Any) -> Iterator[None]:
        """Note the request and the error of a block that calls a model, if no callback does."""
        known, is_blocked, has_failed = len(self.messages), False, False
        try:
            yield
        except BaseException as error:
            is_blocked, has_failed = was_blocked(error), True
            raise
        finally:
            if len(self.messages) == known and isinstance(sent, list):
                self.messages += convert_to_messages(sent)
                self.is_blocked, self.has_failed = is_blocked, has_failed

    def form_of(self, question: Message) -> list[Message]:
        """Return a question as the model has got it; nothing if a guard has removed it."""
        if same := [one for one in self.messages if one.id == question.id]:
            return as_sent([question], [question.text], user_texts(same[-1:]))
        return [question] if any(question.text in one for one in user_texts(self.messages)) else []


def _mark(given: Mapping[str, Any], tail: Sequence[Any]) -> tuple[dict[str, Any], int] | None:
    """Return the mark for a request, and the number of its breakpoints outside the messages."""
    kind, given = str(given.get("_type")), {**(given.get("model_kwargs") or {}), **given}
    mark, elsewhere = None, 0
    if kind.startswith("anthropic"):
        tools = [one for one in given.get("tools") or () if isinstance(one, Mapping)]
        elsewhere = sum(bool(one.get("cache_control")) for one in (given, *tools))
        mark = given.get("cache_control") and {"cache_control": given["cache_control"]}
    elif kind in ("openai-chat", "azure-openai-chat"):
        mark = openai_mark(str(given.get("model") or ""), given.get("prompt_cache_options"))
    mark = mark or mark_in(tail)
    return (mark, elsewhere) if mark else None
