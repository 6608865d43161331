"""Defines the requests and the outcome of a *step*: the part of a turn that a node does at once.

``learning.steps`` carries a step out, and ``api.wire.steps`` encodes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from crdtmem.api.facts.messages import Message, message_of
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.reranking import Reranker
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import Committed

Statements = frozenset[tuple[str, str, str]]
"""The fact id, the text and the author of some claims."""


class PromptRequest(NamedTuple):
    """The scopes and the arguments of ``Facts.prompt``, from any interface to the selection.

    A node gets all fields but ``rerank``, which the client turns into ``reranked`` beforehand.
    """

    scopes: Mapping[str, str]
    messages: Sequence[Message]
    conversation: str
    budget_tokens: int
    kept: Statements | None = None
    """The statements of an earlier prompt. While all of them are stored, no prompt is built."""
    rerank: Reranker | None = None
    reranked: Sequence[str] = ()
    """The ids of the hits for the weightiest question, in the order of a reranker."""
    without: Sequence[str] = ()
    """The ids of the memories that a pending edit will withdraw. A node does not get them."""

    @classmethod
    def of(
        cls,
        messages: Iterable[Any] | str,
        conversation: str,
        budget_tokens: int,
        rerank: Reranker | None = None,
    ) -> PromptRequest:
        """Read a caller's arguments; the facts that get the request add their scopes."""
        given = [messages] if isinstance(messages, str | Mapping) else messages
        if not (isinstance(given, Iterable) and isinstance(conversation, str)):
            raise InvalidValue(
                "messages must be a text or a list, and conversation a text",
                hint='call prompt([{"role": "user", "content": "Hello"}], conversation="monday")',
            )
        return cls({}, [*map(message_of, given)], conversation, budget_tokens, rerank=rerank)

    @property
    def session(self) -> str | None:
        """The session in which the turns of the messages are stored."""
        return self.conversation or self.scopes.get("session")

    @property
    def is_for_node(self) -> bool:
        """Whether the fields that a node gets are all that the request says."""
        return self.rerank is None and not self.without


class Assumed(NamedTuple):
    """What an agent believes of a step's space: see ``agent.layout``."""

    is_plain: bool
    """Whether the step relies on the space having no groups."""
    has_learner: bool | None
    """``None`` if the step does not depend on it."""


class Step(NamedTuple):
    """A prompt to build, and the conditions under which a conversation's message counts as new."""

    scopes: Mapping[str, str]
    prompt: PromptRequest | None = None
    begins: bool = False
    """Whether the step begins a turn, so that its commit is made from the present context."""
    resent: Sequence[Message] = ()
    """Messages of the user that must have neither an answer nor another text.

    One without an id must not be the conversation's last turn. None may repeat a request to forget.
    """
    absent: Sequence[str] = ()
    """The keys of turns that must not be stored."""
    unseen: Sequence[str] = ()
    """The keys of turns that the history must not have."""
    assumed: Assumed | None = None


class StepOutcome(NamedTuple):
    """The result of a step. Unless its conditions hold, nothing is committed or built."""

    is_new: bool
    """Whether the conditions hold."""
    began: Context | None = None
    committed: Committed | None = None
    prompt: Assembled | None = None
    is_kept: bool = False
    """Whether the earlier prompt still holds."""
    has_holds: bool = False
    """Whether the step has built a first prompt, and found holds in force."""
    is_as_assumed: bool | None = None
    """Whether ``Step.assumed`` holds, if it was checked. If it does not, nothing was done."""
