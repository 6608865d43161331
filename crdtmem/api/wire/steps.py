"""Encodes the body and the answer of the verb ``turn``: see ``learning.steps``.

A step is ``[scopes, prompt or nil, begins, resent, absent, unseen]``, and its prompt is ``[scopes,
messages, conversation, budget, kept or nil]``. The ids of a reranker follow if there are any. A
message is ``[role, text, id]``, the last two as bytes, since programs pass texts that are not valid
Unicode. A step with assumptions ends with ``[is plain, has a learner or nil]``. The texts of
tools and of the system stay in the client.

The answer has the prompt and its facts as maps of the fields that differ from their defaults. A
reader ignores unknown names, so a later version may add fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.api.facts.prompt import Assembled, left_out_of
from crdtmem.api.facts.turn_step import Assumed, PromptRequest, Step, StepOutcome
from crdtmem.api.wire.fact_records import CONTEXT, FACT, Record, flat_context
from crdtmem.api.wire.values import checked, decode_context, require

MOST_CHARACTERS: Final = 500_000
"""The limit of a step's messages, which the node reads without serving other requests."""

MOST_ITEMS: Final = 2_000
"""The limit of each list of a step."""

_MOST_TOKENS: Final = 100_000
_SCOPES: Final = frozenset({"user", "agent", "session", "run"})
_UNSPOKEN: Final = ("tool", b"", b"")


def fits_request(step: Step) -> bool:
    """Return whether a node takes a step; the client carries out any other."""
    wanted = step.prompt or PromptRequest(step.scopes, (), "", 1)
    asked = wanted.messages, wanted.kept or (), wanted.reranked
    lists = *asked, step.resent, step.absent, step.unseen
    spoken = [one for one in (*wanted.messages, *step.resent) if one.role in (USER, ASSISTANT)]
    return (
        bool(step.scopes and "user" in wanted.scopes)
        and wanted.is_for_node
        and type(wanted.budget_tokens) is int
        and 0 < wanted.budget_tokens <= _MOST_TOKENS
        and max(map(len, lists)) <= MOST_ITEMS
        and sum([len(one.text) for one in spoken]) <= MOST_CHARACTERS
    )


def encode_step(step: Step) -> tuple[Any, ...]:
    """Return a step as plain values."""
    prompt = None
    if (wanted := step.prompt) is not None:
        kept = None if wanted.kept is None else tuple(wanted.kept)
        said = _encode_messages(wanted.messages), encode_text(wanted.conversation)
        reranked = (tuple(wanted.reranked),) if wanted.reranked else ()
        prompt = encode_scopes(wanted.scopes), *said, wanted.budget_tokens, kept, *reranked
    conditions = _encode_messages(step.resent), tuple(step.absent), tuple(step.unseen)
    assumed = () if step.assumed is None else (tuple(step.assumed),)
    return encode_scopes(step.scopes), prompt, step.begins, *conditions, *assumed


@checked
def decode_step(body: Any) -> Step:
    """Rebuild a step. Raises ``MalformedFrame``."""
    scopes, prompt, begins, resent, absent, unseen, *later = body
    wanted = None if prompt is None else _decode_request(*prompt)
    conditions = _decode_messages(resent), decode_texts(absent), decode_texts(unseen)
    step = Step(decode_scopes(scopes), wanted, begins, *conditions, _decode_assumed(*later))
    require(type(begins) is bool and fits_request(step), "a step within its limits")
    return step


def _decode_assumed(sent: Any = None) -> Assumed | None:
    if sent is None:
        return None
    is_plain, has_learner = sent
    is_valid = type(is_plain) is bool and type(has_learner) in (bool, type(None))
    require(is_valid, "the assumptions of a step")
    return Assumed(is_plain, has_learner)


def _decode_request(
    scopes: Any, messages: Any, conversation: Any, budget: Any, kept: Any, reranked: Any = ()
) -> PromptRequest:
    if kept is not None:
        kept = frozenset([(name, text, by) for name, text, by in map(decode_texts, _list(kept))])
    said = _decode_messages(messages), decode_text(conversation)
    return PromptRequest(
        decode_scopes(scopes), *said, budget, kept, reranked=decode_texts(reranked)
    )


def encode_text(text: str) -> bytes:
    """Return a text as bytes, also if it is not valid Unicode."""
    return text.encode(errors="surrogatepass")


def decode_text(sent: bytes) -> str:
    """Rebuild the text of ``encode_text``."""
    return sent.decode(errors="surrogatepass")


def _list(sent: Any) -> tuple[Any, ...]:
    require(type(sent) is tuple and len(sent) <= MOST_ITEMS, f"a list of up to {MOST_ITEMS} items")
    return tuple(sent)


def decode_texts(sent: Any) -> tuple[str, ...]:
    """Return a list of texts within the limit. Raises ``MalformedFrame``."""
    require(all(type(one) is str for one in _list(sent)), "a list of texts")
    return tuple(sent)


def encode_scopes(scopes: Mapping[str, str]) -> dict[str, bytes]:
    """Return some scopes as plain values."""
    return {name: encode_text(value) for name, value in scopes.items()}


def decode_scopes(sent: Any) -> dict[str, str]:
    """Rebuild some scopes."""
    require(sent.keys() <= _SCOPES, "the scopes of a step")
    return {name: decode_text(value) for name, value in sent.items()}


def _encode_messages(messages: Sequence[Message]) -> tuple[Any, ...]:
    return tuple(
        (USER if one.role == USER else ASSISTANT, encode_text(one.text), encode_text(one.id))
        if one.role in (USER, ASSISTANT)
        else _UNSPOKEN
        for one in messages
    )


def _decode_messages(sent: Any) -> list[Message]:
    is_known = all(one == _UNSPOKEN or one[0] in (USER, ASSISTANT) for one in _list(sent))
    require(is_known, "the role of a message")
    return [Message(role, decode_text(text), decode_text(name)) for role, text, name in sent]


# ------------------------------------------------------------------ the answer

_LEFT_OUT: Final = (
    lambda hits: tuple(map(attrgetter("id", "text", "reason", "other_id"), hits)),
    lambda rows: left_out_of([row[:4] for row in rows]),
)
_PROMPT: Final = Record(
    Assembled, facts=FACT.many(list), quoted=FACT.many(list), context=CONTEXT,
    left_out=_LEFT_OUT, events=(tuple, list),
)  # fmt: skip


def encode_outcome(outcome: StepOutcome) -> tuple[Any, ...]:
    """Return the outcome of a step as plain values, without that of its commit."""
    prompt = None if outcome.prompt is None else _PROMPT.encode(outcome.prompt)
    flags = outcome.is_kept, outcome.has_holds, outcome.is_as_assumed
    return outcome.is_new, flat_context(outcome.began), prompt, *flags


@checked
def decode_outcome(body: Any) -> StepOutcome:
    """Rebuild the outcome of a step. Raises ``MalformedFrame``."""
    is_new, began, prompt, is_kept, *later = body
    made = None if prompt is None else _PROMPT.decode(prompt)
    return StepOutcome(
        is_new, decode_context(began), None, made, is_kept, any(later[:1]), *later[1:2]
    )
