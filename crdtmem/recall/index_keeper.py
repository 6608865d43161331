"""Keeps one space's index together with its embedding model and its files.

New documents are embedded, unless a usable vector came with them. If the model is away, the
document is found by its words and embedded later; if the model refuses the text, this process does
not send it again. Texts are written to their file at once or a few together (see ``lexical``);
vectors when their number has grown by a quarter, and at ``close``, because missing ones are
computed again. The texts' file carries a digest of the state that it represents exactly, or an
empty one.

The texts of a small index are saved when it is closed (see ``column_files``), and that file is
deleted as soon as a text is removed. The vectors that a slow model made for it have a file of their
own, from which the next index of the space takes them by their dots.

Invariants: documents without a vector are still found; vectors of another model are never loaded.
Every method blocks, and only one thread at a time may call any.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from cachetools import FIFOCache
from numpy.typing import NDArray

from crdtmem.crdt.scopes import lacks_user
from crdtmem.errors import StoreError
from crdtmem.recall.column_files import load_columns, save_columns
from crdtmem.recall.documents import Catalogue, SearchDocument
from crdtmem.recall.embedders import is_quick
from crdtmem.recall.embedders.base import Attempt, Embedder, attempted
from crdtmem.recall.embedders.static import StaticEmbedder
from crdtmem.recall.embedders.traits import Traits, measured_traits, traits_of
from crdtmem.recall.index_folders import (
    REBUILT_FACTS,
    TEXTS,
    VECTORS,
    CloseMarker,
    has_database,
    read_marker,
    remove_folder,
    remove_marker,
    remove_texts,
    write_marker,
)
from crdtmem.recall.labels import EXPIRING, LABELLED, TURN
from crdtmem.recall.lexical import LexicalIndex
from crdtmem.recall.model_health import ModelHealth
from crdtmem.recall.query_terms import question_words
from crdtmem.recall.scoring import Weights
from crdtmem.recall.space_index import Filter, Hit, Matches, Scored, SpaceIndex, seeds_for
from crdtmem.recall.text_columns import TextColumns
from crdtmem.recall.vector_files import load_vectors, save_vectors
from crdtmem.recall.vector_index import VectorIndex
from crdtmem.recall.vectors import Rows, unpacked

_log = logging.getLogger("crdtmem.models")

_KEPT_QUESTIONS: Final = 6
_BATCH: Final = 256
_RETRIED_TEXTS: Final = 1_000
_SAVE_THRESHOLD: Final = 10_000
_FEWEST_SAVED_TEXTS: Final = 64
"""A smaller index is built about as fast as its file is written and read."""
_QUICK_CHARACTERS: Final = 10_000
_CHARACTERS_PER_TEXT: Final = 400
"""Indexing the shortest text takes as long as so many further characters."""
_SCRUB_STEPS_AT_CLOSE: Final = 50
"""Steps of a scrub that ``close`` does at most: about a second."""

_Embedded = tuple[Rows | None, Traits, bool]


class KeptScores:
    """The scores of a question's last search, for a further one that only wants more hits."""

    def __init__(self) -> None:
        self.state: tuple[SpaceIndex, int] | None = None
        """The index that was searched, and its ``edition``."""
        self.scored: Scored | None = None
        self.degraded = ""


class Search(NamedTuple):
    """A question to an index, for up to ``wanted`` hits with a score of ``least`` or more.

    ``only`` are the dots of the documents to search, ``None`` for all but ``without``. With
    ``facts``, the hits are the best document of each of so many facts among the candidates. With
    ``no_turns``, turns and expired documents are not searched. ``SpaceIndex.best_of`` explains
    ``shown``.
    """

    question: str
    wanted: int
    least: int
    weights: Weights
    only: Collection[int] | None = None
    without: tuple[int, ...] = ()
    facts: int = 0
    no_turns: bool = False
    shown: int = 0
    kept: KeptScores | None = None


def model_name(embedder: Embedder) -> str:
    """Return a model's name and version."""
    return f"{embedder.name}@{embedder.version}"


def filter_of(
    scopes: Mapping[str, str] | None, only: Iterable[int] | None, without: Sequence[int] = ()
) -> Filter:
    """Return the filter for some scopes; it admits ``only`` some dots, or all ``without`` some."""

    def allowed(catalogue: Catalogue) -> NDArray[np.bool_]:
        mask = catalogue.owners.mask(len(catalogue.live), scopes or {})
        if lacks_user(scopes):
            mask = mask & catalogue.owners.lacking(len(catalogue.live), "user")
        if without:
            mask = mask & ~catalogue.only(without)
        return mask if only is None else mask & catalogue.only(only)

    return allowed


def question_vector(
    embedder: Embedder, question: str, names: Collection[str], health: ModelHealth
) -> _Embedded:
    """Return a question's vector if it has one, the model's traits, and whether the model failed.

    ``names`` are the words that name speakers.
    """
    traits = traits_of(embedder)
    asked = traits.to_embed(question, names)
    if not asked.strip():
        return None, traits, False
    if type(embedder) is StaticEmbedder:
        return embedder.row_of(asked), traits, False
    attempt = attempted(embedder, [asked], is_question=True)
    vector = attempt.vectors[0]
    if vector is not None:
        measured = measured_traits(embedder)
        if isinstance(measured, Attempt):
            vector, attempt = None, measured
        else:
            traits = measured
    has_failed = health.note(embedder, attempt) or attempt.is_refusal
    return None if vector is None else vector[0], traits, has_failed


def degradation(has_failed: bool, lacks_vectors: bool) -> str:
    """Return what an answer says about a failing model, or empty text.

    The cause is for operators only, since it may name a service or quote its answer.
    """
    if not (has_failed or lacks_vectors):
        return ""
    found = "facts were" if has_failed else "some facts were"
    return (
        f"the embedding model fails, so {found} searched by their words only, and answers may be "
        "missing; the log of the node names the cause"
    )


class IndexKeeper:
    """An index with its embedder, stored in ``folder``, or in memory without one.

    Unless ``is_large``, the index begins as a small one; but a database of texts that has all
    labels and was closed cleanly is used.
    """

    def __init__(
        self,
        embedder: Embedder,
        folder: Path | None = None,
        *,
        is_large: bool = False,
        health: ModelHealth | None = None,
    ) -> None:
        self.embedder = embedder
        self._health = health or ModelHealth()
        self.failure = ""
        """Why some texts have no vector: the latest failure, or empty."""
        self.is_away = False
        """Whether the model could not be reached, so that texts wait for their vectors."""
        self.degraded = ""
        """The ``Recalled.degraded`` of the last question."""
        self.folder = folder
        self._questions = FIFOCache[tuple[str, ...], _Embedded](_KEPT_QUESTIONS)
        self._unsaved = 0
        self._refused: set[int] = set()
        self._refusal = ""
        # Whether the file of vectors exists, and whether it may hold those of removed texts.
        self._has_saved = self._has_saved_removed = False
        # Saved vectors by dot, until their documents are added.
        self._waiting: dict[int, Rows | None] = {}
        self.is_worth_saving = False
        """Whether the index has answered a question alone, and so will be needed again."""
        # The digest in the saved columns of a small index; ``None`` without that file.
        self._saved_digest: bytes | None = None
        self.index = self._opened(is_large)
        if folder is not None:
            self._load_vectors(folder / VECTORS)

    def _opened(self, is_large: bool) -> SpaceIndex:
        """Return the index in the folder, or else a new one after deleting the unusable files."""
        folder, dimensions = self.folder, self.embedder.dimensions
        if folder is not None and folder.exists():
            marker = read_marker(folder)
            remove_marker(folder)
            is_large |= bool(marker and marker.has_database and marker.digest.endswith(LABELLED))
            if not has_database(folder):
                saved = None if is_large else load_columns(folder / TEXTS, self.model, dimensions)
                if saved is not None:
                    self._saved_digest = saved.texts.digest
                    return saved
            if not (is_large and has_database(folder)):
                (remove_folder if is_quick(self.embedder) else remove_texts)(folder)
        return SpaceIndex(dimensions, folder and folder / TEXTS, is_small=not is_large)

    @property
    def is_small(self) -> bool:
        """Whether the index is small: it then has no open file."""
        return not isinstance(self.index.texts, LexicalIndex)

    @property
    def is_quick(self) -> bool:
        """Whether a search takes only milliseconds, and waits for neither files nor a model."""
        texts = self.index.texts
        return isinstance(texts, TextColumns) and texts.is_quick and is_quick(self.embedder)

    def applies_quickly(self, gone: Sequence[int], new: Sequence[SearchDocument]) -> bool:
        """Return whether ``apply`` takes only milliseconds, as ``is_quick`` says of a search."""
        characters = sum([len(each.text) + _CHARACTERS_PER_TEXT for each in new])
        return characters <= _QUICK_CHARACTERS and not gone and self.is_quick

    @property
    def has_lasting_files(self) -> bool:
        """Whether the index has or will have files that keep removed texts or vectors a while."""
        has_vectors = self._has_saved or self._unsaved > 0
        return self.folder is not None and (has_vectors or not self.is_small)

    @property
    def has_files(self) -> bool:
        """Whether the folder holds files of this index, or will after ``close``."""
        return self.has_lasting_files or self._saves_columns or self._saved_digest is not None

    @property
    def _saves_columns(self) -> bool:
        fewest = _FEWEST_SAVED_TEXTS if self.is_worth_saving else REBUILT_FACTS
        return self.folder is not None and self.is_small and len(self.index) >= fewest

    @property
    def size_bytes(self) -> int:
        """The memory that the index takes, roughly."""
        return self.index.size_bytes

    @property
    def model(self) -> str:
        """The model's name and version."""
        return model_name(self.embedder)

    @property
    def digest(self) -> bytes:
        """The digest of the state that the texts represent exactly; empty if of none."""
        return self.index.texts.digest

    def _load_vectors(self, path: Path) -> None:
        """Load the vectors that an earlier process saved, if this model made them."""
        if not path.exists():
            return
        self._has_saved = self._has_saved_removed = True
        try:
            vectors, model = load_vectors(path)
        except StoreError:
            return  # They are computed again from the texts.
        if model != self.model.encode() or vectors.dimensions != self.embedder.dimensions:
            return
        saved = len(vectors)
        if len(self.index) and not self.is_small:
            # The texts may be newer than the vectors, but a dot never changes its text.
            vectors.keep(self.index.catalogue.live, self.index.catalogue.dots)
            self.index.vectors = vectors
        else:
            self._waiting = {dot: vectors.row(slot) for dot, slot in vectors.slots_by_dot().items()}
            self._take_saved(self.index.catalogue, is_last=False)
            # Slots will differ from those in the file, which a large index relies on.
            self._unsaved = 0 if self.is_small else saved
        self._has_saved_removed = len(vectors) < saved

    @property
    def holds_removed(self) -> bool:
        """Whether the files may still contain words of removed texts."""
        texts = self.index.texts
        return self.folder is not None and isinstance(texts, LexicalIndex) and texts.holds_removed

    def scrub_some(self) -> bool:
        """Do a step of removing deleted texts from their file; return whether it was the last."""
        texts = self.index.texts
        return not isinstance(texts, LexicalIndex) or texts.scrub_some()

    @property
    def holds_removed_vectors(self) -> bool:
        """Whether the files may still contain vectors of removed texts, until ``save``."""
        return self._has_saved_removed

    def held(self) -> dict[str, tuple[int, ...]]:
        """Return the dots of all documents by key."""
        found: dict[str, tuple[int, ...]] = {}
        catalogue = self.index.catalogue
        for key, dot in zip(*catalogue.names_in(catalogue.live.nonzero()[0].tolist()), strict=True):
            found[key] = (*found.get(key, ()), dot)
        return found

    def without_expiry(self) -> list[str]:
        """Return the keys of the documents whose time of expiry a database has not stored."""
        catalogue = self.index.catalogue
        is_unknown = (catalogue.marks & EXPIRING != 0) & (catalogue.expires_us == 0)
        return catalogue.names_in((catalogue.live & is_unknown).nonzero()[0].tolist())[0]

    def apply(
        self,
        gone: Sequence[int],
        new: Sequence[SearchDocument],
        digest: bytes = b"",
        kept: Sequence[SearchDocument] = (),
        *,
        embed: bool = True,
    ) -> None:
        """Remove documents by their dots, add new ones, and update the labels of ``kept`` ones.

        ``digest`` names the state that the texts then represent exactly, if any. Without ``embed``
        the new documents get no vector yet. Raises ``StoreError``.
        """
        self.index.relabel(kept)
        if gone:
            self._remove_columns()
            self._questions.clear()
            self._refused.difference_update(gone)
            self._has_saved_removed = self._has_saved
            self.index.remove(gone, digest=b"" if new else digest)
        was_small = self.is_small
        if was_small and not self.index.has_room_for(new):
            self._remove_columns()  # The database takes the name of their file.
        if new or not gone:
            self.index.add(new, digest=digest)
        if was_small and not self.is_small:
            self._unsaved += len(self.index.vectors)
        saved = self._take_saved([each.dot for each in new], is_last=bool(digest))
        if embed:
            new = [each for each in new if each.dot not in saved]
            received = self.take_written(new)
            self._embed([(each.dot, each.text) for each in new if each.dot not in received])
            if len(self.index.vectors) == len(self.index):
                # No text is left without a vector.
                self.failure, self.is_away = "", False

    def _remove_columns(self) -> None:
        if self.folder is not None and self._saved_digest is not None:
            remove_texts(self.folder)
            self._saved_digest = None
            if not self._has_saved:
                remove_folder(self.folder)

    def _take_saved(self, dots: Iterable[int], *, is_last: bool) -> Collection[int]:
        """Use the saved vectors of some documents, and return the dots of those that had one.

        Vectors that remain after the last documents belong to removed texts.
        """
        if not self._waiting:
            return ()
        rows = {dot: self._waiting.pop(dot, None) for dot in dots}
        found = {dot: row for dot, row in rows.items() if row is not None}
        self._put(found)
        if is_last and self._waiting:
            self._waiting, self._has_saved_removed = {}, True
        return found.keys()

    def take_written(self, documents: Iterable[SearchDocument]) -> Collection[int]:
        """Use the vectors that came with documents, as far as this model made them.

        Returns the dots of the documents whose vectors were used.
        """
        if not self.embedder.travels:
            # Every node computes equal vectors itself, so received ones are ignored.
            return ()
        name, dimensions = self.model, self.embedder.dimensions
        with_them = ((each.dot, each.vector) for each in documents if each.vector is not None)
        rows = {dot: unpacked(vector, name, dimensions) for dot, vector in with_them}
        found = {dot: row for dot, row in rows.items() if row is not None}
        self._put(found)
        return found.keys()

    def without_vector(self) -> set[str]:
        """Return the keys of the documents without a vector."""
        catalogue = self.index.catalogue
        return {catalogue.name(catalogue.slot(dot))[0] for dot in self.index.without_vector()}

    def embed_missing(self) -> int:
        """Embed up to ``_RETRIED_TEXTS`` documents without a vector; return how many remain.

        Texts that the model has refused are left out.
        """
        self.is_away = False
        missing = self._to_embed()
        if missing:
            self.failure = self._refusal if self._refused else ""
            texts = dict(self.index.texts_of(missing[:_RETRIED_TEXTS]))
            self._embed(list(texts.items()))
        return len(self._to_embed())

    def _to_embed(self) -> list[int]:
        return [dot for dot in self.index.without_vector() if dot not in self._refused]

    def _embed(self, texts: Sequence[tuple[int, str]]) -> None:
        for start in range(0, len(texts), _BATCH):
            part = texts[start : start + _BATCH]
            attempt = attempted(self.embedder, [text for _, text in part])
            self._health.note(self.embedder, attempt)
            self.failure = attempt.failure or self.failure
            self.is_away |= attempt.is_away
            pairs = [(dot, vector) for (dot, _), vector in zip(part, attempt.vectors, strict=True)]
            rows = {dot: vector[0] for dot, vector in pairs if vector is not None}
            self._put(rows, is_costly=not is_quick(self.embedder))
            if not attempt.is_away:
                self._refused.update(dot for dot, vector in pairs if vector is None)
                self._refusal = attempt.failure or self._refusal
            if attempt.is_refusal:
                _log.warning(
                    "%s; texts that are found by their words only: %d (see crdtmem index status)",
                    attempt.failure,
                    len(self._refused),
                )

    def _put(self, rows: Mapping[int, Rows], *, is_costly: bool = False) -> None:
        if rows:
            self.index.add_vectors([*rows], np.array([*rows.values()]))
            self._unsaved += len(rows) if is_costly or not self.is_small else 0
        if self._unsaved > _SAVE_THRESHOLD + len(self.index.vectors) // 4:
            self.save()

    def holds_any(self, scopes: Mapping[str, str] | None) -> bool:
        """Return whether any document belongs to these scopes."""
        catalogue = self.index.catalogue
        return bool((catalogue.live & filter_of(scopes, None)(catalogue)).any())

    def search(
        self, search: Search, scopes: Mapping[str, str] | None, now_us: int, *, guesses: bool = True
    ) -> list[Hit]:
        """Return the best documents of some scopes; see ``SpaceIndex.best_of``."""
        question, count, least, weights, only, without, facts, no_turns, shown, kept = search
        index, kept = self.index, kept or KeptScores()
        scored = kept.scored if kept.state == (index, index.edition) else None
        if scored is None:
            catalogue = index.catalogue
            live = catalogue.live & filter_of(scopes, only, without)(catalogue)
            if no_turns:
                live &= (catalogue.marks & TURN == 0) & catalogue.unexpired(now_us)
            (matches,) = self.matches((question,), live, now_us, are_kept=False)
            scored, kept.degraded = index.scored_for(matches, live, count, weights), self.degraded
        elif seeds_for(count) != scored.seeds:
            scored = index.scored_for(scored.matches, scored.live, count, weights)
        kept.state, kept.scored, self.degraded = (index, index.edition), scored, kept.degraded
        return index.best_of(scored, count, least, guesses=guesses, facts=facts, shown=shown)

    def matches(
        self,
        questions: Sequence[str],
        within: NDArray[np.bool_],
        now_us: int,
        *,
        are_kept: bool = True,
    ) -> list[Matches]:
        """Embed some questions, and return how the texts ``within`` some slots match each."""
        self.is_worth_saving = True
        matches, has_failed = [], False
        for question in questions:
            vector, traits, failed = self._question_vector(question, is_kept=are_kept)
            matches.append(Matches(self.index, question, vector, traits, within, now_us))
            has_failed |= failed
        self.degraded = degradation(has_failed, self.is_away)
        return matches

    def _question_vector(self, question: str, *, is_kept: bool) -> _Embedded:
        """Do as ``question_vector``; those of a quick model may be kept for the next call."""
        names = self.index.catalogue.names
        if not is_kept:
            return question_vector(self.embedder, question, names, self._health)
        key = question, *[word for word in question_words(question) if word in names]
        found = self._questions.get(key) or question_vector(
            self.embedder, question, names, self._health
        )
        if is_quick(self.embedder) and found[0] is not None:
            self._questions[key] = found
        return found

    def close(self, *, keep: bool = True) -> CloseMarker | None:
        """Close the files.

        With ``keep``, first save the vectors and scrub a part of the texts' file. Returns the close
        marker, if the files then hold nothing but the facts of the digest.
        """
        try:
            if keep:
                self.save()
                self.save_columns()
                for _ in range(_SCRUB_STEPS_AT_CLOSE if self.holds_removed else 0):
                    if self.scrub_some():
                        break
        finally:
            self.index.close()
            # Vectors that are mapped from their file hold a descriptor.
            self.index.vectors = VectorIndex(self.embedder.dimensions)
        digest = self.digest if self._saved_digest is None else self._saved_digest
        has_files = self.has_lasting_files or self._saved_digest is not None
        if keep and self.folder and has_files and digest and not self.holds_removed:
            return write_marker(self.folder, digest, self.index.catalogue.speakers)
        return None

    def save_columns(self) -> None:
        """Save a small index that is worth it, unless its file is up to date."""
        if self.folder and self._saves_columns and self.digest not in (b"", self._saved_digest):
            self._saved_digest = b""  # A failure may leave a part of the file.
            save_columns(self.index, self.folder / TEXTS, self.model)
            self._saved_digest = self.digest

    def forget_columns(self) -> None:
        """Delete the saved columns, and save none at ``close``: they may hold removed texts."""
        self._remove_columns()
        if self.is_small:
            self.index.add([], digest=b"")

    def save(self) -> None:
        """Write the file of vectors, if it lacks some or holds removed ones."""
        if self._waiting:
            return  # The file has vectors that the index has yet to take.
        if self.folder is not None and (self._unsaved or self._has_saved_removed):
            save_vectors(self.index.vectors, self.folder / VECTORS, self.model.encode())
            self._has_saved = True
        self._unsaved, self._has_saved_removed = 0, False
