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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

from crdtmem.api.facts.fact import Claim, Fact, Verdict
from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.api.facts.prompt import Assembled, left_out_of
from crdtmem.api.facts.turn_step import Assumed, PromptRequest, Step, StepOutcome
from crdtmem.api.wire.values import checked, decode_context, encode_context, require
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.version_vector import Context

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
        # A node of an earlier release would build a prompt without a user from all users' facts.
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
        said = _encode_messages(wanted.messages), _bytes(wanted.conversation)
        reranked = (tuple(wanted.reranked),) if wanted.reranked else ()
        prompt = _encode_scopes(wanted.scopes), *said, wanted.budget_tokens, kept, *reranked
    conditions = _encode_messages(step.resent), tuple(step.absent), tuple(step.unseen)
    assumed = () if step.assumed is None else (step.assumed[:2],)
    return _encode_scopes(step.scopes), prompt, step.begins, *conditions, *assumed


@checked
def decode_step(body: Any) -> Step:
    """Rebuild a step. Raises ``MalformedFrame``."""
    scopes, prompt, begins, resent, absent, unseen, *later = body
    wanted = None if prompt is None else _decode_request(*prompt)
    conditions = _decode_messages(resent), _texts(absent), _texts(unseen)
    step = Step(_decode_scopes(scopes), wanted, begins, *conditions, _decode_assumed(*later))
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
        kept = frozenset([(name, text, by) for name, text, by in map(_texts, _list(kept))])
    said = _decode_messages(messages), _text(conversation)
    return PromptRequest(_decode_scopes(scopes), *said, budget, kept, reranked=_texts(reranked))


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _text(sent: bytes) -> str:
    return sent.decode(errors="surrogatepass")


def _list(sent: Any) -> tuple[Any, ...]:
    require(type(sent) is tuple and len(sent) <= MOST_ITEMS, f"a list of up to {MOST_ITEMS} items")
    return tuple(sent)


def _texts(sent: Any) -> tuple[str, ...]:
    require(all(type(one) is str for one in _list(sent)), "a list of texts")
    return tuple(sent)


def _encode_scopes(scopes: Mapping[str, str]) -> dict[str, bytes]:
    return {name: _bytes(value) for name, value in scopes.items()}


def _decode_scopes(sent: Any) -> dict[str, str]:
    require(sent.keys() <= _SCOPES, "the scopes of a step")
    return {name: _text(value) for name, value in sent.items()}


def _encode_messages(messages: Sequence[Message]) -> tuple[Any, ...]:
    return tuple(
        (USER if one.role == USER else ASSISTANT, _bytes(one.text), _bytes(one.id))
        if one.role in (USER, ASSISTANT)
        else _UNSPOKEN
        for one in messages
    )


def _decode_messages(sent: Any) -> list[Message]:
    is_known = all(one == _UNSPOKEN or one[0] in (USER, ASSISTANT) for one in _list(sent))
    require(is_known, "the role of a message")
    return [Message(role, _text(text), _text(name)) for role, text, name in sent]


# ------------------------------------------------------------------ the answer

_Convert = Callable[[Any], Any]


class _Record:
    """Converts a dataclass to a map and back; ``nested`` has both functions for some fields."""

    def __init__(self, kind: Any, **nested: tuple[_Convert, _Convert]) -> None:
        self._nested = nested
        self._make = kind.of if issubclass(kind, Claim) else lambda known: kind(**known)
        self._defaults = {one.name: one.default for one in fields(kind)}
        self._values = attrgetter(*self._defaults)

    def encode(self, record: Any) -> dict[str, Any]:
        pairs = zip(self._defaults.items(), self._values(record), strict=True)
        sent = {name: value for (name, default), value in pairs if value is not default}
        for name in self._nested.keys() & sent.keys():
            sent[name] = self._nested[name][0](sent[name])
        return sent

    def decode(self, sent: Any) -> Any:
        known = {name: value for name, value in sent.items() if name in self._defaults}
        for name in self._nested.keys() & known.keys():
            known[name] = self._nested[name][1](known[name])
        return self._make(known)

    def many(self, sequence: _Convert) -> tuple[_Convert, _Convert]:
        return (
            lambda records: tuple(map(self.encode, records)),
            lambda sent: sequence(map(self.decode, sent)),
        )


def _flat(context: Context | None) -> tuple[int, ...] | None:
    return None if context is None else tuple(encode_context(context) or ())


_VALUE: Final = (lambda value: value, thaw)
_CONTEXT: Final = (_flat, lru_cache(1)(decode_context))
"""The facts of a prompt mostly have the same context."""
_LEFT_OUT: Final = (
    lambda hits: tuple(map(attrgetter("id", "text", "reason", "other_id"), hits)),
    lambda rows: left_out_of([row[:4] for row in rows]),
)
_CLAIM: Final = _Record(Claim, object=_VALUE)
_VERDICT: Final = _Record(Verdict, claim=(_CLAIM.encode, _CLAIM.decode))
_FACT: Final = _Record(
    Fact, object=_VALUE, metadata=_VALUE, decision=_VALUE, context=_CONTEXT,
    claims=_CLAIM.many(tuple), verdicts=_VERDICT.many(tuple),
)  # fmt: skip
_PROMPT: Final = _Record(
    Assembled, facts=_FACT.many(list), quoted=_FACT.many(list), context=_CONTEXT,
    left_out=_LEFT_OUT, events=(tuple, list),
)  # fmt: skip


def encode_outcome(outcome: StepOutcome) -> tuple[Any, ...]:
    """Return the outcome of a step as plain values, without that of its commit."""
    prompt = None if outcome.prompt is None else _PROMPT.encode(outcome.prompt)
    flags = outcome.is_kept, outcome.has_holds, outcome.is_as_assumed
    return outcome.is_new, _flat(outcome.began), prompt, *flags


@checked
def decode_outcome(body: Any) -> StepOutcome:
    """Rebuild the outcome of a step. Raises ``MalformedFrame``."""
    is_new, began, prompt, is_kept, *later = body
    made = None if prompt is None else _PROMPT.decode(prompt)
    return StepOutcome(
        is_new, decode_context(began), None, made, is_kept, any(later[:1]), *later[1:2]
    )
