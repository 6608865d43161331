"""Finds the sentences of an answer that repeat its memories, by the rule of ``repetition``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from crdtmem.api.facts import Fact
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, SPEAKERS, USER_TURN, repeated_in, text_digest
from crdtmem.crdt.text.sentences import sentences_of
from crdtmem.learning.clauses import clauses_of
from crdtmem.learning.repetition import (
    Sentence,
    Statement,
    clues_in,
    may_be_repeated,
    own_question,
    stems_of,
)

_MOST_ORIGINS: Final = 64
_MOST_SENTENCES: Final = 32


class _Source(NamedTuple):
    """A statement that an answer may repeat, with the id and the digest of its memory."""

    origin: str
    digest: str
    """Empty for a message."""
    statement: Statement


def _sources(memory: Fact) -> Iterator[_Source]:
    text, user = str(memory), memory.user or ""
    if memory.source == ASSISTANT_TURN:
        # An answer passes its origins on, so a chain of answers ends with the forgotten memory.
        repeats = repeated_in(memory.metadata).items()
        for sentence in sentences_of(text) if repeats else ():
            digest = text_digest(sentence)
            if origins := [(name, one.text) for name, one in repeats if digest in one.sentences]:
                own = Statement.of(sentence, user)._replace(is_personal=True)
                yield from [_Source(*origin, own) for origin in origins]
    elif memory.source == USER_TURN:
        stated = [one for one in sentences_of(text) if not one.endswith(("?", "\uff1f"))]
        found = [Statement.in_message(one, user) for it in stated for one in clauses_of(it)]
        yield from [_Source(memory.id, "", one) for one in found if one is not None]
    else:
        yield _Source(memory.id, text_digest(text), Statement.of(text, user))


def _repetitions(
    answer: str, question: str, basis: Sequence[Fact]
) -> Iterator[tuple[str, list[_Source]]]:
    """Yield the sentences of an answer, each with the sources that it repeats, in their order."""
    if not basis:
        return
    sentences = [Sentence.of(one, basis[0].user or "") for one in sentences_of(answer)]
    clues = clues_in(sentences, asked := own_question(question))
    near = [o for o in basis if may_be_repeated(str(o), clues, is_message=o.source in SPEAKERS)]
    sources = [one for memory in near for one in _sources(memory)]
    statements = {one.statement for one in sources}
    for sentence in sentences if sources else ():
        # All origins of an earlier answer's sentence have one statement.
        sharing = [one for one in statements if not one.stems.isdisjoint(sentence.stems)]
        repeated = {one for one in sharing if one.is_repeated(sentence, asked)}
        found = [one for one in sources if one.statement in repeated] if repeated else []
        # "Your cat has diabetes" repeats that fact, and not "The user has a cat".
        fuller = [one.statement.stems for one in found if one.statement.stems <= sentence.stems]
        own = [one for one in found if not any(one.statement.stems < other for other in fuller)]
        yield sentence.text, own


def repeated_by(
    answer: str, question: str, basis: Iterable[Fact], history: Sequence[Fact] = ()
) -> dict[str, list[str]]:
    """Return the ``ORIGINS`` of an answer that a model has made from some memories.

    Of the user's messages in its ``history``, only the latest that a sentence repeats counts: the
    user may have told a forgotten matter again.
    """
    origins, heard = dict[str, list[str]](), {one.id for one in history}
    for sentence, sources in _repetitions(answer, question, (*basis, *history)):
        latest = [one for one in sources if one.origin in heard][-1:]
        for source in [*latest, *[one for one in sources if one.origin not in heard]]:
            if source.origin in origins or len(origins) < _MOST_ORIGINS:
                listed, digest = (
                    origins.setdefault(source.origin, [source.digest]),
                    text_digest(sentence),
                )
                if digest not in listed and len(listed) <= _MOST_SENTENCES:
                    listed.append(digest)
    return origins


def repeating(answer: str, going: Sequence[Fact], staying: Sequence[Fact] = ()) -> list[str]:
    """Return the sentences of an answer that repeat memories ``going``, not those ``staying``."""
    ids, found = {one.id for one in going}, _repetitions(answer, "", (*going, *staying))
    return [text for text, sources in found if any(one.origin in ids for one in sources)]


def tells(message: str, fact: str, user: str) -> bool:
    """Return whether a user's message has most words of a fact, and all of its codes or names."""
    statement, said = Statement.of(fact, user), stems_of(message)
    return statement.values <= said and 2 * len(statement.stems & said) > len(statement.stems)
