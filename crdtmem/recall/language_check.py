"""Finds the spaces whose facts are mostly not in English while the model knows no other language.

Recall then finds a fact only by the words that it shares with the question, and nothing else would
say so. The result is a note for ``crdtmem doctor`` and the console; no answer depends on it.

Most facts are too short to name their language, so each only votes. It votes *foreign* by a
function word of another language, an accent or another script, *English* by a function word of
that, and else not at all. Names and code never count for *foreign*.
The libraries that name languages take 100 MB in a node, or have no wheels for some platforms.

Invariants: the sample is bounded. It is read from the state, and neither opens an index nor
unpacks a table. Nothing of its texts is kept.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Generator, Iterable, Sequence
from itertools import islice, pairwise
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.chunks import decode_chunk
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.table import State, Table
from crdtmem.recall.fact_documents import text_of
from crdtmem.replica.replica import Replica

ENGLISH_MODELS: Final = ("static", "sentences")
"""The models that are known to know only English."""

_SPACES: Final = 50
_USERS: Final = 10
_FACTS: Final = 100
"""The most spaces of a node, users' spaces of each, and facts of each that are sampled."""

_TABLES: Final = 1_000
_NEWEST_FACTS: Final = 20_000
"""Spaces are sampled among so many tables, and facts among so many of a table."""

_LETTERS: Final = 300
_FEWEST_FACTS: Final = 3

_WORD: Final = re.compile(r"[^\s,!?¿¡:;\"'’()“”«»]+")  # noqa: RUF001
_CODE: Final = re.compile(r"[=_{}<>\\|]| --?[a-z]")

_ENGLISH: Final = frozenset(
    """about after and are been by does from has have his it its likes not our prefers she that the
    their they this uses wants were what when which with works would you your""".split()  # noqa: SIM905
)
_MOSTLY_ENGLISH: Final = frozenset("an at be can for had he her is my of on or to was we".split())  # noqa: SIM905
"""Other languages have these words too."""

_FOREIGN_BY_LANGUAGE: Final = {
    "de": "als auch auf aus bei beim dem ein eine einem einen einer gern habe ich im ins ist jeden "
    "kein keine keinen mein meine mit nach nicht nie ohne seit sich sind und vom vor wird zum zur",
    "nl": "aan bij dat een elke geen graag heeft het ik mijn naar niet nooit op voor zijn zonder",
    "sv, da, no": "att av ett eller har hver ikke inte jag jeg med och og som til uten varje",
    "es": "cada con es las los mi muy nunca para pero por que sin su sus tiene un una",
    "pt": "ao com em ela ele gosta meu minha muito na sem seu sua tem um uma",
    "fr": "au aux avec chaque dans des elle est et je les ne pas pour qui sans ses sur une",
    "it": "agli alla alle che con gli ha il mai molto nel nella non ogni senza sono sua sul suo",
    "pl, cs": "bez dla jako jest jsem na nie od pracuje przez ve w z ze",
    "ro, hu, fi": "cu din ei ja egy este nem nu pe sau",
    "tr": "bir bu ile olarak ve",
    "id": "adalah dan dari dengan ke saya sebagai setiap suka tidak untuk yang",
    "sw, tl": "ako ang katika kwa mga ng ni sa wa ya",
}
_FOREIGN: Final = frozenset(" ".join(_FOREIGN_BY_LANGUAGE.values()).split())
_PARTICLES: Final = frozenset(
    "al da das de del della den der di dos du el en la le van von y zu".split()  # noqa: SIM905
)
"""Foreign words that are part of a name if a capital follows: Leonardo da Vinci."""


def is_foreign(text: str) -> bool | None:
    """Return whether a text shows another language than English; ``None`` if it shows neither."""
    text = unicodedata.normalize("NFC", text[:_LETTERS])
    if _CODE.search(text):
        return None
    words = [word.rstrip(".") for word in _WORD.findall(text)]
    foreign = _caseless_words(text)
    for at, (word, following) in enumerate(pairwise([*words, ""])):
        if following.islower():
            # So the word is no part of a name, and a capital may only begin the sentence.
            lower = word if at else word.lower()
            foreign += lower in _FOREIGN or lower in _PARTICLES or _is_accented(word)
        else:
            foreign += word in _FOREIGN or _is_accented(word)
    lowered = [word.lower() for word in words]
    if foreign > len([word for word in lowered if word in _ENGLISH]):
        return True
    return None if _ENGLISH.isdisjoint(lowered) and _MOSTLY_ENGLISH.isdisjoint(lowered) else False


def _is_accented(word: str) -> bool:
    """Return whether a word in small letters has other letters than English, with its "café"."""
    is_word = len(word) > 2 and word.isalpha() and word.islower()
    return is_word and not word.replace("é", "e").isascii()


def _caseless_words(text: str) -> int:
    """Return a low estimate of the words in scripts without capitals: 0 for most names."""
    letters = [] if text.isascii() else [c for c in text if unicodedata.category(c) in ("Lo", "Mc")]
    # Ideographs, kana and Hangul stand for syllables.
    return sum([2 if unicodedata.east_asian_width(one) == "W" else 1 for one in letters]) // 10


def is_mostly_foreign(texts: Iterable[tuple[str, float]]) -> bool:
    """Return whether most texts are not in English; each has the number of facts it stands for."""
    votes: dict[bool | None, list[float]] = {True: [], False: [], None: []}
    for text, weight in texts:
        votes[is_foreign(text)].append(weight)
    foreign, english, silent = (sum(votes[vote]) for vote in (True, False, None))
    # A fact that shows no language is more often English, a name or code than foreign.
    return foreign > english + silent / 2 and len(votes[True]) >= _FEWEST_FACTS


class LanguageCheck:
    """Samples the spaces of one memory, and remembers each result until the sample changes."""

    def __init__(self) -> None:
        self._known = FIFOCache[SpaceName, tuple[object, bool]](4 * _SPACES)

    def foreign_spaces(
        self, replica: Replica, space: SpaceName | None
    ) -> Generator[None, None, list[SpaceName]]:
        """Check one space, or a sample of all, in slices; return those that are mostly foreign."""
        spaces = [space] if space is not None else _sampled_spaces(replica)
        results = {}
        for name in sorted(spaces):
            results[name] = yield from self._is_foreign(replica, name)
        return [name for name, result in results.items() if result]

    def _is_foreign(self, replica: Replica, space: SpaceName) -> Generator[None, None, bool]:
        state, users = replica.state, replica.facts.users.of(space)
        some = _spread(users, _USERS)
        shares = {space: 1.0} | {name: len(users) / len(some) for name in some}
        tables = [table for name in shares if (table := state.find(name, FACT)) and table.size]
        digests = [state.digest_of(table.space).hex() for table in tables]
        known, result = self._known.get(space, (None, False))
        if known != digests:
            weighted: list[tuple[str, float]] = []
            for table in tables:
                texts = _sampled_texts(state, table, _FACTS // len(tables))
                weighted += [(one, shares[table.space] * table.size / len(texts)) for one in texts]
                yield
            result = is_mostly_foreign(weighted)
            self._known[space] = (digests, result)
        return result


def _sampled_spaces(replica: Replica) -> list[SpaceName]:
    """Return the main spaces that have users' spaces, and a spread of the others."""
    tables = _spread(replica.state.index.spaces(FACT), _TABLES)
    names = [*dict.fromkeys(map(main_space_of, tables))]
    first = _spread(replica.facts.users.main_spaces(), _SPACES // 2)
    return [*dict.fromkeys([*first, *_spread(names, _SPACES - len(first))])]


def _sampled_texts(state: State, table: Table, count: int) -> list[str]:
    """Return the texts of up to ``count`` facts; of a packed table, from its middle chunk."""
    slots: dict[str, Any] = {}
    if table.packed is None:
        slots = table.view().slots
    elif blobs := table.packed.blobs:
        decode_chunk(state.shapes, blobs[len(blobs) // 2].read()).put_into(slots)
    places = _spread([*islice(reversed(slots.values()), _NEWEST_FACTS)], count)
    return [text_of(entry[1]) for place in places for entry in as_siblings(place.get(CLAIM))[:1]]


def _spread[T](items: Sequence[T], most: int) -> list[T]:
    """Return all items, or ``most`` of them at equal distances."""
    count = min(len(items), most)
    return [items[at * len(items) // count] for at in range(count)]
