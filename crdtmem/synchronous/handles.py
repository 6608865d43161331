"""The handles, spaces and sessions of ``crdtmem.api``, for code without ``await``.

Written by ``python -m tests.tools.generated_source`` from the asynchronous classes: change those. A
class declares its methods, and ``shell_of`` carries them out.
"""
# mypy: disable-error-code="empty-body"

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Never, Unpack, overload

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.blob import Blob
from crdtmem.api.document_conflict import DocumentConflict
from crdtmem.api.facts.claim_input import Said
from crdtmem.api.facts.conflicts import Disagreement, Disagreements
from crdtmem.api.facts.decision import DecisionPolicy
from crdtmem.api.facts.deletion import DeletedFacts
from crdtmem.api.facts.extraction import Extract
from crdtmem.api.facts.fact import Fact, Verdict
from crdtmem.api.facts.facts import Facts, Remembered
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.instructions import Instruction, Instructions
from crdtmem.api.facts.judging import Judged, PairJudge, Screen
from crdtmem.api.facts.prompt import HITS_FOR_PROMPTS, Assembled
from crdtmem.api.facts.reader import FactsRead, Found
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.search_query import RecallPage, RecallQuery
from crdtmem.api.facts.spread import SpreadFacts
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.files.files import FileHistory, Files
from crdtmem.api.files.records import FileInfo
from crdtmem.api.handles import (
    BoundedCounter,
    Counter,
    Document,
    Expiring,
    FactParts,
    Flag,
    Handle,
    Log,
    Map,
    Register,
    Set,
)
from crdtmem.api.moved_facts import MovedFacts, MoveProgress
from crdtmem.api.places import AnyDatatype, AnySpace
from crdtmem.api.select import Selected
from crdtmem.api.session import MemoryProtocol, OpenTransaction, Session, SessionOptions
from crdtmem.api.space import Space
from crdtmem.api.streams.groups import Group
from crdtmem.api.streams.shared import SharedSubscription
from crdtmem.api.streams.stream import Stream
from crdtmem.api.streams.subscription import AnyOpenTransaction, Subscription
from crdtmem.api.streams.views import Fold, Summarize, Summary
from crdtmem.api.tasks.tasks import Task, TaskCounts, Tasks
from crdtmem.api.undo.run import Undone
from crdtmem.api.versions import KeyHistory
from crdtmem.api.working import StopFlag
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.streams.event import Event, EventsRead
from crdtmem.crdt.text.timestamps import Moment
from crdtmem.crdt.version_vector import AnyContext, AnyObserved, Context
from crdtmem.replica.changes import Change, Lagging, Part
from crdtmem.replica.facts.index import FactPage, FactQuery
from crdtmem.replica.facts.views import Position
from crdtmem.replica.read_results import Conflict, Reading
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.tasks import NO_ERROR
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from crdtmem.synchronous.shell import Shell, SyncBlock, SyncFeed, shell_of

if TYPE_CHECKING:
    import pycrdt


@shell_of(Handle)
class SyncHandle[R](Shell):
    """One key of one datatype; the base of ``Register``, ``Counter``, ``Set`` and the others.

    A handle holds only its address, so it is cheap, and every read asks the memory. Values are
    copied on their way in and out. ``R`` is the result of a write: see ``Space``.

    Many writes take one of two tokens, which is the ``observed`` of an earlier ``Reading``:

    - ``observed=`` replaces only the entries which that read returned. Later ones stay beside the
      write, as a conflict. By default a write replaces all that this replica holds.
    - ``expect=`` raises ``ConditionFailed`` unless this replica still holds exactly those entries.
      Other regions are not asked, so a concurrent write there may succeed too.
    """

    @property
    def key(self) -> str:
        """The name of the key within its space."""

    def read(
        self,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Return a ``Reading``: the value, its concurrent ``siblings``, and tokens for later calls.

        - ``at_least`` is a context, such as that of a write in another region. The read waits until
          this replica has received it, and raises ``NotCovered`` after ``timeout_ms``.
        - ``as_of`` is a context of the past, such as ``memory.moment`` returns. The read shows the
          key as it was then, or raises ``HistoryGap`` if the history no longer reaches back that
          far.
        """

    def get(
        self,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Any:
        """Return only the value, with the arguments of ``read``.

        A key that holds nothing gives the empty value of its datatype: ``None`` for a register,
        ``False`` for a flag, 0 for a counter, and an empty list for a set.
        """

    def history(self, *, after: str | None = None, limit: int = 100) -> KeyHistory:
        """Return a page of at most ``limit`` versions of the key, oldest first.

        Pass the page's ``cursor`` as ``after`` to get the next page.
        """

    def delete(
        self, *, observed: AnyObserved | None = None, expect: AnyObserved | None = None
    ) -> R:
        """Delete the key: all entries that this replica holds, or only the ``observed`` ones.

        A concurrent write in another region survives. With ``expect`` it raises ``ConditionFailed``
        if the key has changed since that read.

        A ``delete`` or ``clear`` that exceeds the limits of a transaction must be its only
        operation. It then runs in parts, and is not atomic. If a crash or ``Overloaded`` interrupts
        it, call it again to delete the rest.
        """


@shell_of(Expiring)
class SyncExpiring[R](SyncHandle[R]):
    """The base of the handles whose writes take ``ttl_ms``, a lifetime in milliseconds.

    A flag with ``disable_wins`` and a set with ``remove_wins`` cannot expire: they raise
    ``InvalidValue``.
    """

    def prolong(self, *, ttl_ms: int) -> R:
        """Let the key's entries live for ``ttl_ms`` from now, unless they live longer anyway.

        Unlike writing the value again, this keeps its author and time, and replaces no concurrent
        write. Entries without an expiry still do not expire.
        """


@shell_of(Register)
class SyncRegister[R](SyncExpiring[R]):
    """A single value. Concurrent values are all kept, and the space's policy picks what is read.

    ```python
    city = memory.space("team").register("city")
    city.set("Rome")
    reading = city.read()
    city.set("Oslo", expect=reading.observed)  # ConditionFailed if it has changed
    ```

    The default resolver merges concurrent edits of a dict, list or text. With ``latest`` this is a
    last-writer-wins (LWW) register. ``Space.multi_value`` returns a multi-value (MV) register,
    which is read as a list of all concurrent values.
    """

    def set(
        self,
        value: Any,
        *,
        base: Reading | None = None,
        observed: AnyObserved | None = None,
        expect: AnyObserved | None = None,
        ttl_ms: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> R:
        """Write a value. By default it replaces every entry that this replica holds under the key.

        - ``observed``, of an earlier ``Reading``, replaces only the entries that were read.
        - ``expect``, also the ``observed`` of a reading, raises ``ConditionFailed`` unless this
          replica still holds exactly those entries. With the reading of an empty key, only the
          first writer succeeds.
        - ``base`` is the reading from which the value was made. Only what differs from it is
          written, into the value that the replica holds by then: names of dicts, items of lists and
          lines of texts, at any depth. Where both changed one part, the other value stays listed as
          a conflict. Without a difference nothing is written. With a resolver other than ``edits``,
          and in a ``multi_value``, only the top-level names of a dict are compared. ``base`` cannot
          be combined with ``observed`` or ``expect``. Without ``ttl_ms``, the expiry is kept.
        - ``ttl_ms`` lets the value expire after so many milliseconds.
        - ``metadata`` is stored with the value, and shown in the ``siblings`` of a reading.

        Raises ``SiblingLimit`` if the key has too many concurrent values, and the write would add
        one more.
        """


@shell_of(Flag)
class SyncFlag[R](SyncExpiring[R]):
    """A boolean. Of concurrent writes ``enable`` wins, or ``disable`` with ``disable_wins``.

    ```python
    paused = memory.space("team").flag("paused")
    paused.enable(ttl_ms=60_000)
    print(paused.get())  # True, for a minute
    ```
    """

    def enable(self, *, observed: AnyObserved | None = None, ttl_ms: int | None = None) -> R:
        """Set the flag to true; with ``ttl_ms`` only for so many milliseconds."""

    def disable(self, *, observed: AnyObserved | None = None) -> R:
        """Set the flag to false."""


@shell_of(Counter)
class SyncCounter[R](SyncHandle[R]):
    """An integer to which the increments of all regions add up, also during a partition.

    ```python
    visits = memory.space("team").counter("visits")
    visits.increment(3)
    visits.decrement()
    print(visits.get())  # 2
    ```

    A counter with ``grow_only`` raises ``UnknownName`` for ``decrement`` and ``reset``.

    The datatype is a PN-counter, or a G-counter with ``grow_only``.
    """

    def increment(self, amount: int = 1) -> R:
        """Add ``amount``. Raises ``InvalidValue`` unless it is a whole number of at least 0."""

    def decrement(self, amount: int = 1) -> R:
        """Subtract ``amount``, a whole number of at least 0. The count may go below zero."""

    def reset(self, *, observed: AnyObserved | None = None) -> R:
        """Take back all that this replica has counted, or what an earlier read ``observed``.

        Concurrent increments in other regions survive.
        """


@shell_of(BoundedCounter)
class SyncBoundedCounter[R](SyncHandle[R]):
    """A budget that all regions together cannot overspend, also during a partition.

    The budget is divided into *rights*, and a replica spends only those that it holds. ``get``
    returns a dict: ``available`` and ``consumed`` of the whole cluster, ``rights`` by replica id,
    and ``stranded`` if evicted replicas still hold rights.

    ```python
    tokens = memory.space("shop").bounded_counter("tokens")
    tokens.mint(1_000)
    tokens.consume(700, timeout_ms=5_000)  # waits for rights of other nodes
    print((tokens.get())["available"])  # 300
    ```

    ``available`` excludes stranded rights. They stay stranded after an import or ``crdtmem join``,
    under the id ``ffffffffffffffff``. ``delete`` requires that no other replica holds rights.

    If an evicted node returns with its own disk, the amounts that it consumed or burned while
    disconnected are counted, and those that it minted or released are lost. Rights that it
    transferred to another evicted node stay stranded, as does a budget that it deleted or
    reclaimed.
    """

    def mint(self, amount: int) -> R:
        """Raise the budget by ``amount``; this replica gets the new rights."""

    def burn(self, amount: int) -> R:
        """Lower the budget, at the cost of this replica's rights. Raises ``InsufficientRights``."""

    def consume(self, amount: int = 1, *, timeout_ms: int = 0) -> R:
        """Spend ``amount``. Raises ``InsufficientRights`` if this replica holds too few rights.

        With ``timeout_ms`` it asks other members for the missing rights, and tries again for at
        most so many milliseconds. That works only outside of a transaction.

        After a refusal without ``timeout_ms``, the node fetches half of the rights of the reachable
        member that holds most, or a sixteenth if the node is short-lived. A single right is not
        moved.
        """

    def release(self, amount: int = 1) -> R:
        """Give back ``amount`` of what was consumed, so that it can be spent again.

        Raises ``InsufficientRights`` if less than that was consumed at this replica.
        """

    def transfer(self, amount: int, to_replica: int | str) -> R:
        """Hand rights to another replica, whose id is a number or 16 hexadecimal digits.

        Raises ``InvalidValue`` if the id is no member's, and ``InsufficientRights`` if this replica
        holds too few.
        """

    def held(self) -> int:
        """Return the number of rights that this replica can spend now."""


@shell_of(Set)
class SyncSet[R](SyncExpiring[R]):
    """A set of values, which ``get`` returns as a sorted list.

    Of concurrent writes of one element ``add`` wins, or ``remove`` with ``remove_wins``. An element
    is any value; ``1``, ``1.0``, ``True`` and ``"1"`` are four elements.

    ```python
    tags = memory.space("team").set("tags")
    tags.update(["travel", "food"])
    tags.remove("food")
    print(tags.get(), tags.contains("travel"))  # ['travel'] True
    ```

    Without ``remove_wins`` the datatype is an observed-remove set (OR-set).
    """

    def add(
        self, element: Any, *, observed: AnyObserved | None = None, ttl_ms: int | None = None
    ) -> R:
        """Add an element.

        With ``ttl_ms`` it expires after so many milliseconds, and renews the elements that were
        added with the same ``ttl_ms``.
        """

    def update(
        self,
        elements: Iterable[Any],
        *,
        observed: AnyObserved | None = None,
        ttl_ms: int | None = None,
    ) -> R:
        """Add several elements in one write, with ``ttl_ms`` as in ``add``."""

    def contains(
        self,
        element: Any,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> bool:
        """Return whether an element is in the set, at the same cost for a set of any size.

        The other arguments are those of ``read``.
        """

    def remove(self, element: Any, *, observed: AnyObserved | None = None) -> R:
        """Remove an element, if it is there.

        A concurrent ``add`` of it survives, unless the set has ``remove_wins``.
        """

    def discard(self, element: Any, *, observed: AnyObserved | None = None) -> R:
        """Remove an element, exactly as ``remove`` does: neither fails for an absent one."""

    def clear(self) -> R:
        """Remove every element that this replica holds."""


@shell_of(Map)
class SyncMap[R](SyncExpiring[R]):
    """A nested dict whose members merge one by one, so agents can change different ones at once.

    A member is a plain value, or has a datatype of its own: see ``apply``. A ``path`` is a name, or
    a list of names for a nested member.

    ```python
    trip = memory.space("team").map("trip")
    trip.set(["hotel", "name"], "Miramar")
    trip.apply(["hotel", "stars"], "counter", "increment", 4)
    print(trip.get())  # {'hotel': {'name': 'Miramar', 'stars': 4}}
    ```
    """

    def get(
        self,
        path: str | Sequence[str] = (),
        default: Any = None,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Any:
        """Return the member at ``path``, or ``default`` if it is absent; by default all.

        Reading one member costs the same in a map of any size. The other arguments are those of
        ``read``.
        """

    def set(
        self,
        path: str | list[str],
        value: Any,
        *,
        observed: AnyObserved | None = None,
        expect: AnyObserved | None = None,
        ttl_ms: int | None = None,
    ) -> R:
        """Write a plain value to the member at ``path``.

        The value replaces whatever the map holds at ``path`` and below it. A path that leads into a
        dict changes that dict, which keeps its other fields.

        ``observed`` and ``expect`` apply to this member only. With ``ttl_ms`` the member expires
        after so many milliseconds, and renews the members that were written with the same
        ``ttl_ms``.

        If the name holds members and the value is a dict, only the members that differ are written,
        so concurrent edits merge as in a dict. Where concurrent writes leave a name with values
        that cannot be united, such as a text and a counter, ``Space.conflicts`` lists them.
        """

    def update(self, members: dict[str, Any], *, ttl_ms: int | None = None) -> R:
        """Write several members by name, each as ``set`` does; the other members stay."""

    def remove(self, path: str | list[str], *, observed: AnyObserved | None = None) -> R:
        """Remove a member and everything below it; concurrent writes survive."""

    def apply(self, path: str | list[str], datatype: str, operation: str, *arguments: Any) -> R:
        """Apply an operation to a member that has a datatype of its own.

        ``datatype`` and ``operation`` are names, as in ``apply("seen", "set", "add", "harbour")``.
        Raises ``UnknownName`` for a datatype that a map cannot hold, or an operation that it lacks.
        Raises ``InvalidValue`` if a value of another datatype is at ``path``: ``remove`` it first.
        """


@shell_of(Log)
class SyncLog[R](SyncExpiring[R]):
    """A list that keeps the entries appended in all regions, in the same order on every replica.

    ```python
    journal = memory.space("team").log("journal")
    journal.extend(["searched", "booked"])
    print(journal.get(last=1))  # ['booked']
    ```

    A log is held in memory. For events that consumers follow, use a ``Stream``.
    """

    def read(
        self,
        *,
        last: int | None = None,
        before: str | None = None,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Return a ``Reading`` of all entries, or of only the ``last`` so many.

        To page backwards, pass the reading's ``before`` as ``before``; it is ``None`` if there are
        no older entries. The ``siblings`` of such a page are its entries with their authors and
        dots, in the log's order. The other arguments are those of ``Handle.read``.
        """

    def get(
        self,
        *,
        last: int | None = None,
        before: str | None = None,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> list[Any]:
        """Return the values of the entries, oldest first, with the arguments of ``read``."""

    def append(
        self, value: Any, *, metadata: dict[str, Any] | None = None, ttl_ms: int | None = None
    ) -> R:
        """Append one entry. Its ``metadata`` is shown in the ``siblings`` of a reading.

        With ``ttl_ms`` it expires after so many milliseconds, and the other expiring entries are
        prolonged to live as long: the log expires as a whole.
        """

    def extend(self, values: Iterable[Any], *, ttl_ms: int | None = None) -> R:
        """Append several entries in one write, with ``ttl_ms`` as in ``append``."""

    def pop(self, default: Any = None) -> Any:
        """Remove the last entry and return its value, or ``default`` if the log is empty.

        Callers at one node never get the same entry; callers in two regions may. In a transaction
        the value is known only after the commit, among the ``results`` of its outcome.

        A client names the entry before it removes it, so a retry at another node removes no second
        one. That is not possible after another write of the log in the same transaction.
        """

    def remove(self, *dots: str) -> R:
        """Remove entries by their dots, which are in the ``siblings`` of a reading.

        Raises ``InvalidValue`` without any dot, or for a text that is no dot.
        """


@shell_of(Document)
class SyncDocument[R](SyncHandle[R]):
    """A pycrdt (Yjs) document of texts, maps and arrays, whose concurrent edits merge.

    A handle keeps the document open between edits, so many edits are fastest through one handle.
    ``get`` returns its content as plain values.

    ```python
    plan = memory.space("team").document("plan")
    plan.append_text("text", "Meet Jürgen at 09:30.")
    plan.replace_text("text", "09:30", "10:45")
    print(plan.get())  # {'text': 'Meet Jürgen at 10:45.'}
    ```
    """

    def load(self, *, at_least: AnyContext | None = None) -> pycrdt.Doc[Any]:
        """Return a private copy of the document; changes of the copy are not written.

        Its texts count characters, as in ``edit``. ``at_least`` is a context to wait for first, as
        in ``read``.
        """

    def edit(self) -> SyncBlock[pycrdt.Doc[Any]]:
        """Edit the document in an ``with`` block; the changes are written when it ends.

        An exception inside the block discards them. Concurrent edits merge letter by letter, except
        for replaced values in plain texts: if two agents change 09:30 to 09:45 and to 10:30, both
        times are kept, side by side. Do not use the document after the block: ``load`` returns a
        copy to keep.

        The block gets pycrdt's own objects. Positions and lengths of its texts count characters, as
        in ``str(text)``, which shows an embedded object as U+FFFC. Only events of ``observe`` and
        sticky indexes count bytes of UTF-8; a text that is not ASCII refuses a sticky index.

        A ``pycrdt.Map`` shows one value per name. If two agents each put a new list under one name,
        the other list is in ``conflicts``. Roots of one name and type merge.
        """

    def append_text(self, path: str | Sequence[str | int], text: str) -> None:
        """Add ``text`` to the end of a text.

        ``path`` is the name of a root, which need not exist yet, or leads to a nested
        ``pycrdt.Text``, as ``["cards", 0, "title"]``. Raises ``InvalidValue`` if no text is there.
        """

    def replace_text(self, path: str | Sequence[str | int], old: str, new: str) -> None:
        """Replace the passage ``old`` by ``new`` in the text at ``path`` (see ``append_text``).

        Raises ``ConditionFailed`` unless the text holds ``old`` exactly once.
        """

    def splice_text(
        self, path: str | Sequence[str | int], start: int, end: int, text: str = ""
    ) -> None:
        """Replace the characters ``[start:end]`` of the text at ``path`` (see ``append_text``).

        Equal positions insert, and an empty ``text`` deletes. Positions count as in a ``str``, and
        raise ``InvalidValue`` outside the text. They refer to the text at the time of this call:
        use ``replace_text`` if another agent may have edited it since you read it.
        """

    def conflicts(self, *, at_least: AnyContext | None = None) -> list[DocumentConflict]:
        """Return the names in the document's maps that were given different values concurrently.

        A conflict lasts until ``settle``, or until an ``edit`` writes or deletes its name.
        ``at_least`` is a context to wait for first, as in ``read``.

        All regions show the same value, which need not be the latest. The document's reading is
        ``contested``, and its ``also`` lists up to 100 paths. ``Space.conflicts`` and the console
        list the same conflicts, with their authors.

        Yjs resolves four cases without reporting a conflict. An edit inside a container is dropped
        if that container is concurrently deleted, replaced or settled. A root that is used with two
        types reads as the map, or else the text, although ``load`` has all content. An XML
        attribute shows one of its concurrent values. An update from ``Doc.get_update(state)`` of a
        merged copy drops the displaced values, so send the updates from ``Doc.observe`` instead.
        """

    def settle(self, conflict: DocumentConflict | Conflict) -> bool:
        """Drop the displaced values of one of ``conflicts``; return whether any was dropped.

        The value that readers see stays. So does a displaced value that has arrived or changed
        since ``conflict`` was read. It may also be this document's item of ``Space.conflicts``.
        """

    def update(self, update: bytes) -> R:
        """Add a binary update that another pycrdt or Yjs document has made."""


@shell_of(FactParts)
class SyncFactParts[R](SyncHandle[R]):
    """The stored parts of one fact. Agents use ``space.facts`` instead."""

    def write(
        self,
        changes: dict[str, Any],
        *,
        observed: AnyObserved | None = None,
        expect: AnyObserved | None = None,
    ) -> R:
        """Write some parts of the fact, such as its ``claim`` or ``tags``, without any decision."""


@shell_of(Blob)
class SyncBlob(Shell):
    """Up to 256 MiB of bytes under one key, which are written and read as a whole.

    ```python
    photo = memory.space("team").blob("photo")
    photo.write(bytes(2_000_000))
    print(photo.size())  # 2000000
    ```

    Readers never see a part of a write. Of concurrent writes, the space's policy picks one. A blob
    is listed among the registers of its space, and every node holds it in memory.
    """

    @property
    def key(self) -> str:
        """The name of the blob within its space."""

    def read(
        self, *, at_least: AnyContext | None = None, as_of: AnyContext | None = None
    ) -> bytes | None:
        """Return the bytes, or ``None`` if there is no blob.

        ``at_least`` and ``as_of`` are those of ``Handle.read``. Raises ``InvalidValue`` if the key
        holds a value that is no blob.
        """

    def size(self, *, at_least: AnyContext | None = None) -> int | None:
        """Return the number of bytes without reading them, or ``None`` if there is no blob."""

    def write(self, data: bytes) -> Committed:
        """Replace the blob. It becomes visible as a whole, once its last part is durable.

        Raises ``InvalidValue`` unless ``data`` is bytes, and ``LimitExceeded`` above 256 MiB.

        A write must finish within a day. A later write or deletion of the key removes the parts of
        an abandoned one. The blob uses the register and the map with its key, so do not write to
        those.
        """

    def delete(self) -> Committed:
        """Delete the blob. A write that is still under way survives."""


@shell_of(Instructions)
class SyncInstructions(Shell):
    """The versions of the instructions of a space, such as system prompts.

    A fact can name the version that its author followed, and ``Facts.drift`` finds the facts of
    outdated ones.

    ```python
    facts = memory.space("team").facts.of(user="alice")
    brief = facts.instructions.write("triage", "Answer in one sentence.")
    facts.add("Alice wants short answers.", instruction=brief.reference)
    facts.instructions.write("triage", "Explain every step.")
    print(facts.drift())
    ```
    """

    def write(self, name: str, text: str) -> Instruction:
        """Make ``text`` the current version of the instruction ``name``, and return that version.

        Nothing is written if it is current already. Raises ``InvalidValue`` for an empty name or
        text.
        """

    def versions(self, name: str, *, at_least: AnyContext | None = None) -> list[Instruction]:
        """Return the versions, oldest first. A text that is written again is listed again.

        ``at_least`` is a context to wait for first, as in ``Handle.read``.
        """

    def current(self, name: str, *, at_least: AnyContext | None = None) -> Instruction | None:
        """Return the current version, or ``None`` if there is none."""

    def names(self) -> list[str]:
        """Return the names of all instructions, sorted."""

    def require(self, name: str) -> Instruction:
        """Return the current version; raises ``UnknownName`` if there is none."""


@shell_of(Disagreements)
class SyncDisagreements(SyncFeed[Disagreement]):
    """A feed of ``Disagreement`` steps: iterate over it, in one task at a time.

    A conflict that opens and is settled before the feed has read it may go unreported. Reading
    raises the errors of ``ChangeFeed``.
    """

    @property
    def cursor(self) -> Context:
        """Covers all delivered steps: a feed that is opened ``after`` it continues there."""

    def following(self) -> list[Disagreement]:
        """Wait for the next part of the changes, and return its conflicts, often none.

        The cursor then covers that part. Raises the errors of ``ChangeFeed``.
        """

    def close(self) -> None:
        """Close the feed. Closing it again does nothing."""


@shell_of(FactsRead)
class SyncFactsRead(Shell):
    """The reading methods of ``Facts``."""

    @property
    def instructions(self) -> SyncInstructions:
        """The instructions of the space, which facts may name as their ``instruction``."""

    @property
    def scopes(self) -> dict[str, str]:
        """The user, agent, session or run whose facts these are; empty for the whole space."""

    def get(
        self,
        fact_id: str | None = None,
        *,
        key: str | None = None,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Fact | None:
        """Return the fact with an id, or the one that was added with a ``key`` in this scope.

        Returns ``None`` if this scope has no such fact. ``at_least``, ``as_of`` and ``timeout_ms``
        are those of ``Handle.read``. Raises ``InvalidValue`` unless exactly one of id and key is
        given.
        """

    def verdict(self, fact_id: str, other_id: str) -> Verdict | None:
        """Return the verdict that holds between two facts, as the first one sees it.

        Unlike ``Fact.verdicts`` it may say ``compatible``. It is ``None`` if nobody has judged
        their present claims, and if this scope lacks one of the facts.
        """

    def nearest(self, fact_id: str, *, count: int = 3) -> list[Fact]:
        """Return up to ``count`` facts that a fact may repeat, replace or contradict.

        They are facts of the same user that were written before it, the nearest in words and
        meaning first. Facts that were written later in another region may follow, up to ``count``
        more. Replaced facts are left out. ``count`` is at most 20.

        Raises ``UnknownName`` if this scope has no such fact.
        """

    def get_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        after: Position | None = None,
        limit: int = 100,
        everybody: bool = False,
        ended: bool = False,
    ) -> Found:
        """Return a page of this scope's facts, newest first.

        - ``where`` is a filter on the fields of ``Fact``, such as ``{"author": "ada", "confidence":
          {"gte": 0.8}}``. Its operators are ``eq``, ``ne``, ``gt``, ``gte``, ``lt``, ``lte``,
          ``in``, ``nin``, ``contains`` and ``icontains``; ``AND``, ``OR`` and ``NOT`` combine
          filters, and ``metadata.NAME`` names metadata.
        - ``after`` is the ``after`` of the page before.
        - ``limit`` is at most 1,000. A page of large facts may have fewer, although more follow.
        - ``everybody=True`` reads the facts of all users, unless the scope names one. Without it, a
          scope is required, and one without a user has only the facts without a user.
        - ``ended`` includes facts whose ``ttl_ms`` has passed, as long as they are stored.
        """

    def search(
        self,
        query: str,
        *,
        where: Mapping[str, Any] | None = None,
        after: Position | None = None,
        limit: int = 100,
        everybody: bool = False,
    ) -> Found:
        """Return a page of the facts that contain all words of ``query``, ignoring case.

        It looks at text, subject, predicate and object, and does not rank: ``recall`` does. The
        other arguments are those of ``get_all``. Raises ``InvalidValue`` for a query without words.
        """

    def every(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        everybody: bool = False,
        ended: bool = False,
    ) -> SyncFeed[Fact]:
        """Yield all facts that ``get_all`` finds on all its pages, newest first."""

    def count(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        everybody: bool = False,
        ended: bool = False,
    ) -> int:
        """Return the number of facts that ``get_all`` finds on all its pages."""

    def recall(
        self,
        question: str,
        *,
        count: int = 10,
        where: Mapping[str, Any] | None = None,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        min_score: float | None = None,
        weights: Mapping[str, int] | None = None,
        include_drifted: bool = True,
        everybody: bool = False,
        fold_turns: bool = True,
        rerank: Reranker | None = None,
    ) -> Recalled:
        """Return the facts that answer a question best, by words and by meaning.

        - ``count`` is the most hits, up to 500.
        - ``where`` filters before anything is scored, as in ``get_all``.
        - ``at_least`` is a context: the search waits until the index covers it. ``as_of`` searches
          the facts of a past moment.
        - ``min_score`` is the lowest score of a hit. 0 leaves out the ``weak`` hits, which neither
          words nor meaning relate to the question; these come last.
        - ``weights`` say in thousandths how much parts of the score count: ``lexical``,
          ``semantic``, ``speaker``, ``recency``, ``trust``, ``confidence``, ``manner``,
          ``update`` and ``date``.
        - ``include_drifted=False`` leaves out the facts that ``drift`` returns.
        - ``everybody=True`` searches the facts of all users, as in ``get_all``.
        - ``fold_turns=False`` makes a turn a hit of its own beside the fact that was learned from
          it.
        - ``rerank`` orders the best 30 hits again, or ``count`` if that is more, in this process.
          It is the name or folder of a cross-encoder, or a function ``(question, texts)`` that
          returns a score for each text: a coroutine function, or any other, which runs in a thread.

        Reranking keeps a hit with its replacements and rivals, never moves it above an answer of
        higher trust, and leaves weak hits last. Each position keeps its score, and ``min_score``
        applies beforehand. A cross-encoder reads 256 tokens, including the preceding turn's
        questions, which cost one more read per hit. A function gets only the hits' texts, so it may
        do worse than the search on conversations.

        "Today" counts as a date only if the question is in the past tense or has no other topic,
        because it usually means "now".

        Under ``facts_per_user``, a search across all users scores as without the policy and is
        cached until a fact changes. It may miss concurrent writes. Its vector search is exact in
        small indexes, whereas one index of many thousands of facts is approximate.

        Raises ``InvalidValue`` for an empty question, one of over 16 KiB, or a reranker that fails,
        and ``UnknownName`` for a cross-encoder that cannot be loaded.
        """

    def assemble(
        self,
        question: str,
        *,
        budget_tokens: int,
        count_tokens: Callable[[str], int] = about_tokens,
        count: int = HITS_FOR_PROMPTS,
        events: Sequence[Event] = (),
        **more: Any,
    ) -> Assembled:
        """Build a text for a prompt from the best answers that fit into ``budget_tokens``.

        - ``count_tokens`` returns the number of tokens of a text as your model counts them. The
          default is an estimate: four letters of English are a token, other scripts cost more.
        - ``count`` is the most answers to consider.
        - ``events`` of a stream follow the facts: as many of the latest as fit into half of the
          budget.
        - ``more`` are further arguments of ``recall``, such as ``rerank``.

        The text never exceeds the budget. Only the budget or a stored verdict keeps a hit out of
        it, and ``left_out`` of the result says which. Raises ``InvalidValue`` for a budget below 1.
        """

    def history(self, fact_id: str, *, after: str | None = None, limit: int = 100) -> KeyHistory:
        """Return a page of all writes to a fact, oldest first, also if the fact is deleted.

        The ``field`` of each version names the part that it wrote, such as ``claim``, ``tag:NAME``
        or ``decision``. Pass the page's ``cursor`` as ``after`` to get the next page. In a scope,
        it raises ``UnknownName`` for a fact that the scope never had.
        """

    def as_of(
        self, moment: AnyContext, *, where: Mapping[str, Any] | None = None, everybody: bool = False
    ) -> list[Fact]:
        """Return all facts of this scope as they were at a moment, newest first.

        The moment is a context, such as ``memory.moment`` returns for a time. ``where`` and
        ``everybody`` are those of ``get_all``. Raises ``HistoryGap`` if not all changes since then
        are held, and ``LimitExceeded`` if over 100,000 facts have changed since.
        """

    def conflicts(self, *, everybody: bool = False) -> list[Fact]:
        """Return the contested facts, whose ``claims`` differ; ``resolve`` settles one.

        Facts that conflict by a verdict are listed once: as the later one, with the claims of all.
        A team's topic is left out if its findings differ only in spelling, or as older news.

        The filter ``{"conflict": True}`` selects the same facts, whereas ``{"contested": True}``
        ignores verdicts. Other reads return each fact separately; pass
        ``fact.as_conflict().observed`` as ``expect`` to resolve it with its rivals.

        If C conflicts with B and B with A, there are two entries. The winner of one inherits the
        loser's rivals, unless it already has a verdict with them. A conflict is not listed while
        one of its facts is replaced. Adding a replaced fact again without ``valid_at`` makes it
        conflict with its replacement, unless the verdict has higher trust.
        """

    def conflicts_page(
        self, *, after: Position | None = None, limit: int = 100, everybody: bool = False
    ) -> Found:
        """Return a page of ``conflicts``; the arguments are those of ``get_all``."""

    def disagreements(
        self, *, after: AnyContext | None = None, everybody: bool = False
    ) -> SyncDisagreements:
        """Open a feed that reports when conflicts open, change and are settled.

        It begins now, or ``after`` the cursor of an earlier feed. Raises ``HistoryGap`` if the log
        does not reach back to that.
        """

    def drift(self, *, everybody: bool = False) -> list[Fact]:
        """Return the facts that name another version of an instruction than the current one."""

    def drift_filter(self) -> dict[str, Any]:
        """Return the filter that ``drift`` uses, to pass as ``where`` for reading in pages."""


@shell_of(Facts)
class SyncFacts(SyncFactsRead):
    """What agents remember of people and things: statements with author, time and confidence.

    ``space.facts`` has all facts of a space, and ``of`` selects those of a *scope*, such as one
    user.

    ```python
    alice = memory.session(author="ada").space("team").facts.of(user="alice")
    alice.add("Alice cannot eat nuts.", confidence=0.9)
    alice.set("alice", "lives_in", "Rome")
    for hit in alice.recall("Any allergies?", count=1):
        print(hit.fact, hit.score)
    ```

    If authors disagree concurrently, all their claims are kept, and the fact is ``contested`` until
    one of them calls ``resolve``. A claim never replaces one of higher trust.

    A scope without a user has only the facts without a user, and the methods that cover many facts
    raise ``InvalidValue`` without any scope. So a missing id shows no user's facts to another. Pass
    ``everybody=True`` to cover all users.
    """

    def of(
        self,
        *,
        user: str | None = None,
        agent: str | None = None,
        session: str | None = None,
        run: str | None = None,
    ) -> SyncFacts:
        """Return the facts of a scope: reads find only these, and new facts belong to it.

        Without a ``user``, they are the facts that have none, also for calls by id. Calls can be
        chained to add to a scope. In a spread space, a user's facts are found wherever they lie: in
        the space, in the user's group, or in both. Raises ``InvalidValue`` without any argument, or
        for one that contradicts the present scope.
        """

    def decided_by(self, policy: DecisionPolicy) -> SyncFacts:
        """Return the same facts with another policy for new statements: see ``DecisionPolicy``."""

    def prompt(
        self,
        messages: Iterable[Any] | str,
        *,
        conversation: str = "",
        budget_tokens: int = 1000,
        rerank: Reranker | None = None,
    ) -> Assembled:
        """Build the text with the memories that an agent needs to answer a user's last message.

        It has three labelled sections: the facts of the kind ``always``, the other facts that suit
        the conversation, and relevant turns. Its last line says so if matching facts did not fit.
        Below 150 tokens it is a plain list. Turns that are among the messages are left out. Nothing
        is stored.

        - ``messages`` are a text, or the messages of a model's call: see ``Conversation``.
        - ``conversation`` is the session in which their turns are stored. If ``messages`` has only
          one user message, the earlier turns are read from that session.
        - ``rerank`` is that of ``recall``, for the search among both facts and turns.

        Raises ``InvalidValue`` without a scope, and for a budget below 1.

        The budget is filled in this order:

        1. Facts marked ``always``: all if they fit into half of the budget. Otherwise they get two
           fifths, or up to three quarters for the most trusted. At equal trust, the three newest,
           health, the user's name and answer style come first, then the others from both ends of
           their history. A fact whose ``invalid_at`` has passed counts as unmarked.
        2. All other facts, if the user's facts together fit into half of the budget.
        3. The best hits of higher trust.
        4. Unmarked facts and unlearned turns with words such as "allergic", until a quarter of the
           budget is used. They may always use a twelfth.
        5. The three best hits. If the first does not fit, it is shortened.
        6. The facts that match nearly as well as the best. A question for a sum or a count gets all
           related facts, and the user's turns with a number from which no fact was learned.
        7. The six nearest facts, and turns that match strongly, within a quarter of the remaining
           room. Any other question to the memory gets weaker turns too, and most of that room.
        8. The other near facts. Wishes have a lead; if the user has none, so have facts with a word
           such as "prefers".
        9. The remaining facts marked ``always``, related turns, and turns that no extractor has
           read. Room that only unrelated turns would fill stays empty.

        Guesses from words work best in English; ``update(id, kind="")`` disables them for a fact. A
        follow-up is linked to a request up to six user messages earlier. References to the previous
        conversation are recognised in 24 languages, and get up to two thirds of the room
        after step 4.

        A prompt ranks the user's texts in the columns of the index, and reads only the facts that
        may get a line. Equal state and messages give an equal prompt.
        """

    @overload
    def add(
        self,
        text: str | None = None,
        /,
        *,
        key: str | None = None,
        nearest: int = 0,
        **said: Unpack[Said],
    ) -> Remembered: ...

    @overload
    def add(
        self,
        messages: Iterable[Any],
        /,
        *,
        extract: Extract,
        nearest: int = 0,
        **said: Unpack[Said],
    ) -> list[Remembered]: ...

    def add(
        self,
        text: Any = None,
        /,
        *,
        key: str | None = None,
        extract: Extract | None = None,
        nearest: int = 0,
        **said: Unpack[Said],
    ) -> Remembered | list[Remembered]:
        """Add a fact, or update the one with the same identity; ``Said`` lists the fields.

        With a ``key`` the scope has one fact under it, and a new statement replaces the former: use
        a key for what can change. Without one, equal statements are one fact, also of different
        authors, unless their ``valid_at`` differs. So a retry adds nothing. No other statement is
        replaced: if the fact was updated since, its first statement becomes a new fact. A statement
        without text and object retracts the fact.

        A statement about an earlier time than the fact's claim does not replace it. A repetition
        adds its source to those of the fact, and never shortens the fact's lifetime.

        A statement that differs only in case replaces the fact's claim, because case matters in a
        code or a name. Without a key, equal triples with different texts are separate facts.

        With ``extract``, the first argument is a list of messages, and the result is a list.
        ``extract(messages)`` usually asks a model, and returns texts, or dicts of fields and
        perhaps a ``key``. It may be a coroutine function; any other runs in a thread. The ids of
        the messages become the evidence.

        With ``nearest=3`` the result has the three ``nearest`` earlier facts, so that the caller
        can ``relate`` the new fact to them. That is not possible in a transaction.

        Raises ``InvalidValue`` for an invalid field, and for evidence that names an unknown fact or
        dot.
        """

    def set(self, about: str, name: str, value: Any, /, **said: Unpack[Said]) -> Remembered:
        """Set the only object of a subject and predicate: ``set("alice", "lives_in", "Rome")``.

        The new object replaces the former one once its ``valid_at`` has come, unless that is
        earlier. ``None`` with a ``valid_at`` in the future calls off the object that would begin
        then. Further fields are those of ``Said``.
        """

    def update(
        self, fact_id: str, *, expect: AnyObserved | None = None, **said: Unpack[Said]
    ) -> Remembered:
        """Change some fields of a fact, which ``Said`` lists; the others keep their values.

        ``tags`` replaces all tags, and ``metadata`` changes only the given names. Changing any
        other field of a contested fact settles it. With ``expect``, the ``observed`` of the fact as
        it was read, it raises ``ConditionFailed`` if the claims have changed;
        ``details["siblings"]`` has the present ones.

        ``kind`` needs the trust of the fact and of its present kind. If the claim stays as it is,
        the facts with the verdict ``same`` get that kind too. ``ttl_ms`` applies to the whole fact,
        so it replaces the equal claims of other authors and sources that would last longer.

        A corrected fact still replaces older facts, and stays replaced by newer ones; the result's
        ``reason`` names them. Its other verdicts end if its words change.

        If the fact has an upcoming value, a new ``valid_at`` needs the ``object`` or ``text`` that
        it is meant for.

        The fact keeps its id, so a later ``add`` of the new sentence creates a second fact; use a
        ``key`` to avoid that. A concurrent ``add`` of the old sentence makes the fact contested.

        Raises ``UnknownName`` if this scope has no such fact, and ``InvalidValue`` without any
        field.
        """

    def delete(
        self,
        fact_id: str | None = None,
        *,
        key: str | None = None,
        expect: AnyObserved | None = None,
        linked: bool = True,
    ) -> Remembered:
        """Delete the fact with an id, or the one that was added with a ``key``.

        A message goes with all its parts and the facts that were learned or remembered from it, a
        fact with its message, and both with the replies. The result names these ``linked``
        memories, and deleting one of them afterwards is a ``"noop"``. Later answers of an agent
        lose the sentences that repeat it. ``linked=False`` deletes only the named fact or turn.

        A fact's claim that another region writes concurrently survives; a turn's does not. The
        history keeps deleted claims until it expires: ``memory.erase`` removes a person's data for
        good.

        A fact that the deleted one had replaced stays outdated. Tags and metadata stay stored, and
        the key counts against quotas, until every member has the deletion. An edit rescued from an
        evicted member may therefore lack them. Adding the fact again starts without them, and
        removes them from concurrent edits too.

        Raises ``UnknownName`` if this scope has no such fact. Raises ``ConditionFailed`` if an
        author of higher trust made the claim, or if the claims differ from ``expect``, the
        ``observed`` of the fact as it was read.
        """

    def delete_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        everybody: bool = False,
        after: Position | None = None,
        limit: int | None = None,
        linked: bool = False,
    ) -> DeletedFacts:
        """Delete all facts of this scope, or those that ``where`` matches, in many transactions.

        ``where`` and ``everybody`` are those of ``get_all``. ``limit`` is the most facts that one
        call visits; pass the result's ``after`` to continue. Facts that are added meanwhile
        survive, and so do claims of higher trust. The history keeps deleted claims until it
        expires.

        A filter that names ``source`` removes only the matching claims, so a fact stays while
        another source states it.

        Only matches are deleted, so a purge of turns keeps the facts that were learned from them.
        With ``linked=True``, and for a whole conversation, each match goes as with ``delete``.
        """

    def resolve(
        self,
        fact_id: str,
        *,
        dot: str | None = None,
        expect: AnyObserved | None = None,
        **said: Unpack[Said],
    ) -> Remembered:
        """Settle a conflict in favour of the claim with a ``dot``, or of the fields of ``Said``.

        The result replaces all claims that this replica holds, or with ``expect``, the ``observed``
        of the fact as it was read, only those. A claim that was not replaced is a new conflict, and
        claims of higher trust stay. A new statement is about the persons of all claims that it
        settles, unless ``about`` is given. The result keeps the messages that they cite.

        A conflict with ``rivals`` is settled by verdicts: the fact that holds replaces the others,
        and none is deleted. ``dot`` may be that of a rival, and a new statement becomes a new fact
        unless this one has a key. The result has the id of the fact that holds.

        Raises ``UnknownName`` if there is no such fact or claim, and ``InvalidValue`` with neither
        a dot nor a field.
        """

    def settle(
        self,
        rule: Callable[[Fact], Awaitable[Said | None] | Said | None],
        *,
        follow: bool = True,
        everybody: bool = False,
    ) -> int:
        """Let ``rule`` settle all present and future conflicts, until the call is cancelled.

        ``rule`` gets each contested ``Fact``, and returns a dict with the fields that hold (see
        ``Said``), or ``None`` to leave the conflict open. It may be a coroutine function; any other
        runs in a thread. Its errors end the call. Claims of higher trust stay.

        With ``follow=False`` the call visits only the present conflicts, and returns the number
        that it has settled. Several regions take turns: see ``Space.settle``.

        If two regions settle a conflict between rivals with different new facts, a call that is
        running when the regions reconnect lets one fact replace the other.
        """

    def relate(
        self,
        fact: str | Fact,
        relation: str,
        other: str | Fact,
        *,
        judge: str = "",
        version: str = "",
    ) -> Remembered:
        """Store a verdict on two facts of one user: ``relate(new.id, "replaces", old.id)``.

        ``relation`` is ``"same"``, ``"replaces"``, ``"conflicts"`` or ``"compatible"``. ``judge``
        and ``version`` name a model that decided it. The verdict overrules those of equal and lower
        trust, and ends when either claim changes. A claim of higher trust is not replaced: the
        facts conflict instead, and the ``reason`` of the result says so.

        A replacement outlasts the correction of either fact, and the deletion or expiry of the
        newer one. To withdraw it, pass ``"compatible"`` and the id in ``replaced_by``.

        Name each fact by its id, or pass the ``Fact`` that you have read: then the call raises
        ``ConditionFailed`` if its claims have changed since. Raises ``UnknownName`` if this scope
        lacks a fact, and ``ConditionFailed`` while a member runs a version without verdicts.
        """

    def judge(
        self,
        judge: PairJudge,
        *,
        nearest: int = 3,
        max_calls: int | None = None,
        screen: Screen | None = None,
        below: bool = False,
        everybody: bool = False,
        progress: Callable[[Judged], object] | None = None,
    ) -> Judged:
        """Ask a judge about each fact and its ``nearest`` earlier facts, and store the verdicts.

        ``judge(earlier, later)`` gets two ``Fact`` objects, and returns the relation of the later
        one to the earlier one. It may be a coroutine function; any other runs in a thread. Its
        attributes ``name`` and ``version`` are stored, if it has them. An answer that is no
        relation is counted as ``invalid``. A rate limit is waited out; other errors of the judge
        end the call.

        Pairs that have a verdict are not asked again. ``max_calls`` ends the call early; the newest
        facts come first. A ``screen`` such as ``PairScreen`` holds unlikely pairs back. ``below``
        includes the spaces below this one. ``progress`` gets the counts after each fact.
        """

    def keep_judging(
        self,
        judge: PairJudge,
        *,
        nearest: int = 3,
        calls_per_hour: int = 1000,
        screen: Screen | None = None,
        below: bool = False,
        everybody: bool = False,
        takeover_ms: int = 45000,
        progress: Callable[[Judged], object] | None = None,
    ) -> None:
        """Do as ``judge`` for all present and future facts, until the call is cancelled.

        Of all processes in the cluster that do this for a space and scope, only one asks its judge.
        Another one takes over once that has left facts unjudged and given no sign for
        ``takeover_ms``. A judge that raises ``Unreachable`` or ``ConfigError`` is asked again after
        a pause. Every call of the judge counts towards ``calls_per_hour``.

        The lease is the register ``judge:lease``. During a partition each side elects a holder, so
        a pair may be judged twice, as it may if a holder dies during a call. The hourly limit
        applies to each ``keep_judging`` call; further facts wait, oldest change first.
        """


@shell_of(SpreadFacts)
class SyncSpreadFacts(Shell):
    """The facts of a space whose users are spread over shards; ``space.spread_facts`` returns it.

    Each user's facts lie in one of 64 spaces below the named one, its *group*. This class names
    the groups exactly, whereas ``space.facts.of(user=…)`` finds a user in the space or in a group.

    ```python
    app = memory.space("app").spread_facts
    app.of(user="alice").add("Alice likes tea.")
    print(app.count(where={"user": {"in": ["alice", "bruno"]}}, everybody=True))
    ```

    The methods besides ``of`` ask the groups of the users that ``where`` names, or else all groups.
    Like those of ``Facts``, they raise ``InvalidValue`` unless ``everybody=True`` is passed.

    Each group scores its own facts, so the order of hits across users may differ from that in one
    space. For other calls across users, visit each of ``memory.spaces(prefix="app")``. A learner
    handles one turn per group at a time, and makes one small write per group every minute when
    idle.

    Its first fact makes the space a spread one, whose new users get groups through every interface.

    mem0's ids begin with the group, as in ``users-17.ID``, and its memories without a user share
    one group. HAProxy sends ``/mem0-spread`` to the first shard, which forwards it; point clients
    at different shards to share that work.
    """

    def of(
        self,
        *,
        user: str,
        agent: str | None = None,
        session: str | None = None,
        run: str | None = None,
    ) -> SyncFacts:
        """Return the facts of a user, with all methods of ``Facts``; they need only one shard."""

    def group_of(self, user: str) -> SpaceName:
        """Return the labels of the space that has a user's facts."""

    def get_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        after: Position | None = None,
        limit: int = 100,
        everybody: bool = False,
    ) -> Found:
        """Return a page of the facts of several users, newest first: see ``Facts.get_all``."""

    def count(self, *, where: Mapping[str, Any] | None = None, everybody: bool = False) -> int:
        """Return the number of facts that ``get_all`` finds on all its pages."""

    def recall(
        self,
        question: str,
        *,
        count: int = 10,
        where: Mapping[str, Any] | None = None,
        at_least: AnyContext | None = None,
        min_score: float | None = None,
        everybody: bool = False,
    ) -> Recalled:
        """Return the best answers among the facts of several users: see ``Facts.recall``.

        Each group scores its own facts, by how rare a word is there.
        """

    def delete_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        everybody: bool = False,
        linked: bool = False,
    ) -> DeletedFacts:
        """Delete the facts of several users: see ``Facts.delete_all``. Repeat it if it fails."""


@shell_of(Files)
class SyncFiles(Shell):
    """The files of a space, by path. Concurrent edits of a text merge by lines.

    ```python
    files = memory.space("team").files
    files.write("notes/trip.md", "Leave at 09:30.")
    files.str_replace("notes/trip.md", "09:30", "10:15")
    print(files.read("notes/trip.md"))  # Leave at 10:15.
    ```

    If two writers change the same sentence, or their edits together would break a JSON text, the
    later one leads. The merge with the other's lines is kept as a *conflict copy*,
    ``NAME (conflict HASH).EXT``, and ``conflict`` and ``settle`` decide the clash line by line.

    A content is ``str`` or ``bytes``, of at most 64 MiB, else ``LimitExceeded`` is raised. Binary
    files and texts above 8 MiB do not merge: the latest write is read. Folders exist
    as long as a file is in them. ``/notes/a.md`` and ``./notes//a.md`` both mean ``notes/a.md``; a
    path above the root raises ``InvalidValue``.

    Methods that need an existing file raise ``UnknownName`` if there is none. Writes raise
    ``LocalError`` in a transaction, and for the files of ``as_of``. They raise ``Forbidden`` for a
    file of higher trust, unless ``trust_ordered`` is false.
    """

    def read(self, path: str) -> str | bytes:
        """Return the content of a file: ``str``, or ``bytes`` if it was written as bytes."""

    def view(self, path: str = "", *, lines: tuple[int, int] | None = None) -> str:
        """Return a file or a folder as a text for a model.

        A text file is shown with numbered lines. ``lines`` are the first and the last line to show,
        counted from 1; a last line of -1 means the end. Of a binary file only the size is shown,
        and of a folder the paths in it, two levels deep.
        """

    def list(self, folder: str = "") -> Sequence[FileInfo]:
        """Return the files in a folder, at any depth, sorted by path."""

    def history(self, path: str) -> FileHistory:
        """Return every change of the files that are or were at a path, oldest first."""

    def conflict(self, path: str) -> Conflict | None:
        """Return the open conflict of a file, or ``None``; this call makes no conflict copy.

        Its ``value`` is the content as it is read, and each sibling's is the merge with that
        writer's contested lines. Unlike ``space.conflicts``, it has whole contents of any size, and
        also shows a clash of files that were created apart at one path.
        """

    def as_of(self, moment: AnyContext) -> SyncFiles:
        """Return the files as they were at a moment, to read only.

        The moment is a context, as ``memory.moment`` returns it.
        """

    def create(self, path: str, content: str | bytes = "") -> FileInfo:
        """Create a file. Raises ``ConditionFailed`` if a file or a folder has this path."""

    def write(
        self, path: str, content: str | bytes, *, base: str | bytes | None = None
    ) -> FileInfo:
        """Write a whole file, whether it exists or not.

        ``base`` is the content that the writer started from. With it, only the difference is
        written to a text, so that the changes of other writers since then stay. Where the two
        clash, ``content`` leads, and the former text is kept as ``NAME (conflict HASH).EXT``. If a
        binary file has changed since ``base``, both versions stay: as a conflict, and the former
        one also as such a copy.

        Raises ``ConditionFailed`` if the path is a folder, or leads through a file.
        """

    def str_replace(self, path: str, old: str, new: str) -> FileInfo:
        """Replace the passage ``old`` of a text file by ``new``.

        Raises ``InvalidValue`` unless the passage occurs exactly once.
        """

    def insert(self, path: str, line: int, text: str) -> FileInfo:
        """Insert ``text`` after a line of a text file; line 0 is before the first.

        The file then ends with a newline. Raises ``InvalidValue`` if it has no such line.
        """

    def delete(self, path: str, *, expect: str | None = None) -> None:
        """Delete a file, or a folder with all files in it.

        A file that another region changes concurrently survives. For that, the content stays in
        memory until ``purge``. With ``expect``, the ``hash`` of a ``FileInfo``, it raises
        ``ConditionFailed`` if the file has changed.
        """

    def settle(self, conflict: Conflict, content: str | bytes) -> FileInfo:
        """End the conflict of a file with a content, and delete its unchanged conflict copies.

        Pass a sibling's ``value`` to choose a side, or ``conflict.answer(…)`` to decide line by
        line. Raises ``ConditionFailed`` if the file has changed since the conflict was read.
        """

    def purge(self, folder: str = "") -> int:
        """Free the memory of the deleted files in a folder; return the number of files.

        Changes of these files that other replicas or folders have not sent yet then make new files.
        The history keeps the contents as long as it keeps other versions.
        """

    def rename(self, old: str, new: str) -> None:
        """Rename a file or a folder. Raises ``ConditionFailed`` if the new name exists.

        Concurrent edits of the file appear under the new name.
        """


@shell_of(Subscription)
class SyncSubscription(SyncFeed[Event]):
    """A consumer of a stream: iterate over it for single events, or ``take`` many at once.

    ```python
    calls = memory.space("team").stream("calls")
    calls.publish("search hotels")
    auditor = calls.subscribe("auditors")
    for event in auditor.take(100):
        print(event.value)
    auditor.commit()
    ```

    Delivery to a group is at least once: its next subscription gets all events since the last
    ``commit`` again. A subscription needs no closing. It prefetches a page, which it reads again
    within a second of an erasure, so that it stops returning erased events.

    Two plain subscriptions of one group both get every event, and the later commit wins, even if it
    is further behind. To switch a group between plain and shared, stop its consumers first. A plain
    subscription resumes at the cursor that all buckets have committed, so it may repeat events.

    An undo does not move a group. An erasure keeps positions that were committed by a shared
    consumer or in a transaction.
    """

    def take(self, max_events: int = 100, *, timeout_ms: int = 30000) -> list[Event]:
        """Return up to ``max_events`` next events; an empty list if none comes in ``timeout_ms``.

        Raises ``HistoryGap`` if unread events were deleted, unless the subscription has a
        ``max_lag``. Continue with ``seek(error.details["resume"])``.
        """

    @property
    def cursor(self) -> Context:
        """The context behind the last event that was returned."""

    def lag(self) -> int:
        """Return how many events follow the cursor.

        Counting stops at 10,000 events or about 100 MB; the result is 10,000 then.
        """

    def pause(self) -> None:
        """Return no events until ``resume``: ``take`` waits, and times out."""

    def resume(self) -> None:
        """Continue after ``pause``."""

    def commit(self, transaction: AnyOpenTransaction | None = None) -> None:
        """Store the cursor for the group: all events that were returned count as processed.

        With an open ``transaction`` the cursor becomes one of its steps, so that the events and
        what was written because of them count together, and once. The transaction then raises
        ``ConditionFailed`` and writes nothing if another consumer has moved the group meanwhile.
        After a transaction that failed or was discarded, ``take`` returns the uncommitted events
        again. Until the transaction ends, the subscription raises ``LocalError``.

        Raises ``InvalidValue`` if the subscription has no group.
        """

    def close(self) -> None:
        """Drop the prefetched events; commits nothing. The end of a ``with`` block calls it."""

    def seek(self, cursor: AnyContext) -> None:
        """Continue after another cursor, earlier or later; only ``commit`` moves the group's."""


@shell_of(SharedSubscription)
class SyncSharedSubscription(SyncSubscription):
    """One of the consumers of a shared group: it gets the events of the buckets that it holds.

    ```python
    orders = memory.space("shop").stream("orders")
    orders.publish({"total": 30}, key="customer-7")
    with orders.subscribe("billing", shared=True) as billing:
        for event in billing.take(100):
            print(event.key, event.value)
        billing.commit()
    ```

    Events with one key are in one of 32 buckets, and come in their order. A background task renews
    the consumer's lease, hands buckets over to new consumers, and takes over those of dead ones.
    Close the subscription, so that the others need not wait for the end of its lease.

    ``commit`` never sets a bucket back. If some of the events belong to buckets that the consumer
    has lost, it commits the others and raises ``ConditionFailed``; a transaction is refused as a
    whole. The subscription stays usable. Its calls also raise ``ConditionFailed``, and for good,
    once the group is forgotten or another consumer has joined under this one's name.

    Events without a key are spread over the buckets. Events that two regions publish concurrently
    come in either order, even if they have the same key.

    When a consumer joins, the others hand buckets over at their next commit, or within a second if
    those buckets have no uncommitted events. No event is repeated, and shares differ by at most one
    bucket. Buckets move within a second after their consumer closes, and within two seconds after
    its lease expires. When a partition heals, positions are merged and buckets are divided again,
    so a consumer with uncommitted events may get one ``ConditionFailed``.

    A paused consumer keeps its buckets while it calls ``take``. A consumer loses its buckets if it
    exceeds ``max_handling_ms`` or blocks the event loop for a lease, and rejoins at its next
    ``take``. If its only node is down, calls raise ``Unreachable``, and closing may take two more
    time-outs: subscribe again later, or use ``Stream.work``.

    A lease lasts from 100 ms to a day. Each consumer times the others on its own clock, and counts
    a clock jump or stall as at most a third of a lease. Commits that had not left a lost region are
    lost with it, unless the session has ``durability="majority"``. In a ``trust_ordered`` space,
    all consumers need the same trust. A 129th consumer displaces the one that has been silent
    longest, which then gets ``LimitExceeded``.

    An idle group writes nothing, so a dead consumer stays listed until a lease after the next
    event. In a busy group, a consumer writes a renewal if it has not committed for a third of its
    lease, and buckets without events advance every three seconds. Renewals never wait for other
    regions. Each consumer makes three small reads a second, or more with a lease under ten seconds.
    """

    @property
    def consumer(self) -> str:
        """The name of this consumer in its group."""

    @property
    def buckets(self) -> tuple[int, ...]:
        """The buckets that this consumer holds, as far as it knows."""

    @property
    def closed(self) -> bool:
        """Whether the subscription was closed."""

    @property
    def cursor(self) -> Context:
        """The context that all buckets of this consumer have passed; the group's if it has none."""

    def take(self, max_events: int = 100, *, timeout_ms: int = 30000) -> list[Event]:
        """Return up to ``max_events`` next events of this consumer's buckets, as a plain one does.

        Raises ``LimitExceeded`` once 100,000 events are taken and not committed.
        """

    def holds(self, event: Event | str) -> bool:
        """Return whether an event, or its dot, was taken and is still this consumer's to handle.

        That ends when the event is committed, when it or an earlier event of its bucket has failed,
        and when the consumer learns that it has lost the bucket. Ask before each event of a batch.
        """

    def fail(self, event: Event | str, error: str | BaseException, *, retry_ms: int = 1000) -> bool:
        """Count a failed attempt at an event, or its dot; return whether the event was rejected.

        The event comes again after ``retry_ms``, and so do the later events of its bucket: skip
        those of the current batch, see ``holds``. Other buckets go on meanwhile.

        At attempt number ``max_attempts`` the event is rejected instead, and its bucket goes on. It
        is copied with the ``error`` to the stream ``NAME.rejected`` of the same space.

        Raises ``ConditionFailed`` if the consumer does not hold the event.

        The copy has the kind ``rejected`` and the original's value, key and persons; an erased
        event is not copied. Its headers are ``stream``, ``group``, ``attempts``, ``error`` (up to
        2,000 characters), and the original's ``dot``, ``kind``, ``headers`` and ``answers``. A copy
        that would be too large has the header ``omitted`` instead of the value, ``kind`` and
        ``headers``. A crash makes no second copy, but each side of a partition may make one.

        To count crashes, each ``take`` with ``max_attempts`` costs an extra write. After a crash, a
        batch is delivered one event at a time, so that the next crash identifies the failing event.
        """

    def lag(self) -> int:
        """Return how many events of this consumer's buckets it has not taken; at most 10,000."""

    def seek(self, cursor: AnyContext) -> None:
        """Skip the events that a cursor covers, in this consumer's buckets and for the whole group.

        Raises ``InvalidValue`` for an earlier cursor. To set a shared group back, ``seek`` and
        ``commit`` with a plain subscription of it; its running consumers follow.
        """

    def refresh(self) -> None:
        """Do now what the background task does each second: renew, hand over and take over."""

    def close(self) -> None:
        """Leave the group, whose other consumers take the buckets over. Commits nothing.

        Later calls raise ``Closed``, and an iteration ends. If an exception ends the ``with`` block
        of the subscription, it counts like a death of the consumer: see ``max_attempts``.
        """


@shell_of(Stream)
class SyncStream[R](Shell):
    """A durable sequence of events, which every region publishes to and reads from any cursor.

    ```python
    calls = memory.session(author="ada").space("team").stream("calls")
    call = calls.publish({"tool": "search"}, kind="call", key="run-7")
    calls.publish({"found": 3}, kind="result", key="run-7", answers=call.dot)
    page = calls.read()
    print([event.kind for event in page.events], page.cursor)
    ```

    Each region reads events in the order in which it got them, but never an event before one that
    its publisher had read. A *cursor* is a ``Context``, and means the same in every region.
    Publishing is a write like any other: ``R`` is its result, as in ``Space``.

    A publication that was retried at another node may be stored twice, under two dots. Readers get
    the first copy that they meet, and a page may end early before the second. Views and the archive
    use the first copy in canonical order. Either dot works as ``answers``, ``undoes`` or ``key``,
    and a cut or erasure removes both. The change feed, ``mentions`` and a person's export list
    both. A bridge's verification may replace one copy by the other, and reports that as a repair.
    The outcome of a repeated publication may have no ``results``; its dot is in ``first``.
    """

    def publish(
        self,
        value: Any,
        *,
        kind: str = "",
        key: str = "",
        headers: dict[str, Any] | None = None,
        answers: Event | str = "",
        undoes: Event | str = "",
        basis: Any = None,
    ) -> R:
        """Publish an event with any value. The ``dot`` of the outcome names it in every region.

        - ``kind`` says what happened, such as ``"call"``. Rules apply by kind.
        - ``key`` groups events, such as those of one run. ``read`` and ``Space.audit`` select by
          it.
        - ``headers`` are further values by name.
        - ``answers`` is the earlier event, or its dot, that this one answers.
        - ``undoes`` is the event, or its dot, that this one takes back. It becomes a header.
        - ``basis`` is what a decision relied on: a context, or the result of ``Facts.prompt``,
          ``recall`` or ``assemble``. It becomes a header, from which ``Space.audit`` shows the
          facts as they were, if they are in this space or in one above it.

        If the stream has a ``rule``, this raises ``Forbidden`` for an author whom it excludes, and
        ``InvalidValue`` for a value that fails its schema.
        """

    def rule(self, kind: str, **rule: Any) -> R:
        """Set the rule for the events of a kind; the kind ``"*"`` stands for all without a rule.

        - ``version`` is required. The highest version counts in every region.
        - ``schema`` is a JSON Schema that the value must satisfy.
        - ``formats`` says how its ``format`` keywords are checked: ``True`` as the RFCs demand,
          ``False`` not at all. By default Python's spellings pass too, such as a time without a
          zone.
        - ``limits=False`` accepts patterns and events whose check may hold up the node.
        - ``authors`` lists the authors who may publish.
        - ``masked`` lists fields, such as ``"card.number"``, that are stored as ``***``.

        Besides the RFC forms, a rule by default accepts times without a zone, signed or fractional
        durations, URIs with any characters except spaces after the scheme, non-ASCII email
        addresses, IPv6 zones, and any ``regex``. Unknown formats are never checked. If ``$schema``
        names draft 6 or 7, that draft's formats are always checked strictly.

        A node accepts no other writes while it validates an event, so schemas are limited:

        - A ``$ref`` must point to ``#/$defs/NAME`` and cannot be recursive. Lookahead, lookbehind
          and draft 4 are not supported.
        - A schema can have 50,000 keywords and list items, and its patterns must compile in about
          0.2 seconds.
        - An event is rejected with ``limit_exceeded`` if validation would take more than two
          milliseconds plus about a microsecond per byte.

        ``limits=False`` removes the limits on pattern cost and validation time. Use it only if you
        trust all publishers.

        The file for ``crdtmem stream rule`` can be UTF-8 or UTF-16, with comments and trailing
        commas.

        Raises ``InvalidValue`` for a malformed rule, or one that changes an existing version. An
        API key needs the role ``admin``.
        """

    def cut(self, before: AnyContext) -> R:
        """Delete all events that the cursor or context ``before`` covers, in every region.

        A reader whose cursor had not passed them all gets a ``HistoryGap``.
        """

    def set(self, name: str, value: Any) -> R:
        """Set an attribute of the stream as a whole; ``None`` removes it."""

    def read(
        self,
        *,
        after: AnyContext | None = None,
        last: int | None = None,
        key: str = "",
        order: str = "arrival",
        limit: int = 500,
        wait_ms: int = 0,
    ) -> EventsRead:
        """Return a page of events; pass its ``cursor`` as ``after`` to get the next page.

        - ``after`` is a cursor or any other context. By default the page begins with the first
          event.
        - ``last`` asks for the last so many events instead.
        - ``key`` selects the events with that key.
        - ``order`` is ``"arrival"``, the order of this region, or ``"canonical"``, which is the
          same in all regions. In canonical order an event is returned only once no earlier one can
          still arrive from any member.
        - ``limit`` is the most events of the page; more than 1,000 count as 1,000.
        - ``wait_ms`` is how long to wait if there is no event yet. After it the page is empty.

        Raises ``HistoryGap`` if events after the cursor were deleted; ``details["resume"]`` is the
        cursor before those that remain.
        """

    def end(self) -> Context:
        """Return the cursor behind the last event that this replica has now."""

    def view[V](self, fold: Fold[V]) -> V:
        """Return a value that is computed from all events, such as their number or open calls.

        ``fold`` is ``count_events``, ``latest_per_key``, ``open_calls``, a ``CountBy``,
        ``LastEvents``, ``TimeWindows``, ``DayWindows``, ``SessionWindows`` or ``TopicWindows``, or
        your own function ``fold(state, events)``. That gets the former state, ``None`` at first,
        and the next events in canonical order, and returns the new state. Its result must not
        depend on how the events are divided among calls.

        Keep the stream object: it caches its last 16 views, so further calls with an equal ``fold``
        read only new events. Events that were cut, erased or undone do not count. Raises
        ``NotCaughtUp`` if the node still fetches older events.

        Events that were removed by compaction (``--events-keep latest``) may still be counted.
        """

    def summary(self, summarize: Summarize, *, version: int | str = 1, every: int = 1) -> Summary:
        """Return a summary of the events, which the space stores for the next call in any region.

        - ``summarize(former, events)`` usually asks a model. It gets the former summary, ``None``
          at first, and the events since, and returns the new summary. It may be a coroutine
          function; any other runs in a thread.
        - ``version`` names the summary. Pass another one to begin again, such as for a new prompt.
        - ``every`` is how many new events it takes to call ``summarize``. With fewer, the stored
          summary is returned.

        The summary also begins again once an event in it is erased or undone.

        A summary that covers more than 1,000 persons is discarded when any person is erased, even
        one whom it does not cover.
        """

    def groups(self) -> dict[str, Context]:
        """Return the committed cursor of each consumer group, by the group's name.

        That of a shared group covers what all its buckets have committed.
        """

    def group(self, name: str) -> Group | None:
        """Return a consumer group with its consumers and positions; ``None`` if there is none."""

    def list_groups(self, *, after: str = "", limit: int = 100) -> list[Group]:
        """Return the consumer groups whose names follow ``after``, in the order of their names.

        A page has at most ``limit`` groups, 1,000 at most, and fewer if they are very large. Pass
        its last name as ``after`` to get the next page, until a page is empty.
        """

    def lag(self, group: str | Group) -> int:
        """Return how many events a group has not committed; counting stops at 10,000.

        ``group`` is a name, or a ``Group`` that was just read. Raises ``UnknownName`` if there is
        no such group.
        """

    def forget(self, group: str) -> R:
        """Remove a consumer group that is no longer used.

        As long as a group has a cursor, retention keeps the events that it has not read. Running
        consumers of a shared group get ``ConditionFailed``.

        Stop consumers at other nodes first. A concurrent commit restores the old positions, even
        into a new group of the same name, which then skips the events that the old group committed.
        """

    @overload
    def subscribe(
        self,
        group: str,
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: Literal[True],
        consumer: str = "",
        lease_ms: int = 10000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300000,
    ) -> SyncSharedSubscription: ...

    @overload
    def subscribe(
        self,
        group: str = "",
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: bool = False,
        consumer: str = "",
        lease_ms: int = 10000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300000,
    ) -> SyncSubscription: ...

    def subscribe(
        self,
        group: str = "",
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: bool = False,
        consumer: str = "",
        lease_ms: int = 10000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300000,
    ) -> SyncSubscription:
        """Return a ``Subscription``, which follows the stream.

        - ``group`` names a consumer group. The subscription begins at the cursor that the group has
          committed, in any region. Without ``shared``, run one consumer of a group at a time.
        - ``after`` is where it begins if there is no such cursor; by default with the first event.
        - ``max_lag`` makes a consumer that is more than so many events behind skip to the last
          ``max_lag`` ones: see ``Subscription.skipped``.
        - ``shared`` divides the events by key among the group's consumers. The result is a
          ``SharedSubscription``. The remaining arguments need it.
        - ``consumer`` is a name of this consumer, by default a random one. A consumer that restarts
          under its name gets its buckets back at once.
        - ``lease_ms`` is for how long the consumer may be silent before others take its buckets.
        - ``max_attempts`` is how often an event may fail before it is rejected: see ``fail``.
        - ``max_handling_ms`` is the longest time between two calls of the subscription. After it
          the consumer counts as dead, so that a handler that hangs does not block its buckets.

        A group can have 128 consumers, of which those beyond 32 stand by. A consumer can have
        100,000 uncommitted events, and a group 1,000 uncommitted failed events. An export has
        only a group's position.
        """

    def work(
        self,
        group: str,
        handler: Callable[[Event], Any],
        *,
        concurrency: int = 1,
        max_attempts: int | None = None,
        retry_ms: int = 1000,
        longest_retry_ms: int = 60000,
        after: AnyContext | None = None,
        consumer: str = "",
        lease_ms: int = 10000,
        max_handling_ms: int = 300000,
        grace_ms: int = 5000,
        stop: StopFlag | None = None,
    ) -> None:
        """Call ``handler(event)`` for the events of a shared group, until the process gets SIGTERM.

        An event is committed once its handler has returned, so delivery is at least once. An
        exception is a failed attempt: the event comes again, and later ones of its key wait for it.
        Handlers run as those of ``Tasks.work`` do, and ``grace_ms`` and ``stop`` mean the same.

        - ``concurrency`` is the most handlers that run at once, each for another bucket.
        - ``max_attempts`` is how often an event may fail before it is rejected; by default it never
          is.
        - ``retry_ms`` is the pause after an event's first failure. It doubles with each further
          one, up to ``longest_retry_ms``.
        - ``max_handling_ms`` is how long a handler may run. After it the attempt has failed.
        - ``after``, ``consumer`` and ``lease_ms`` are those of ``subscribe``.

        The call waits for a node that is down or full. Raises ``Closed`` if the memory is closed,
        ``ConditionFailed`` if the group is forgotten or another consumer takes this one's name,
        ``HistoryGap`` if unread events were deleted, and other errors that a retry cannot mend.

        The next batch is taken when the slowest handler has ended. A handler can overlap with later
        events of its key at another worker if its own worker is disconnected for a lease, or if it
        is a thread that outlasts ``grace_ms`` or ``max_handling_ms``.
        """


@shell_of(Tasks)
class SyncTasks[R](Shell):
    """The task queue of a space: one worker at a time, in any region, holds a lease on a task.

    ```python
    tasks = memory.session(author="bob").space("team").tasks
    tasks.add("write the report", kind="docs")
    task = tasks.claim(kinds=["docs"], for_ms=600_000)
    if task is not None:
        tasks.done(task, "see report.md")
    ```

    If a lease ends, another worker gets the task. So work may be begun more than once, but only one
    result counts. Each task has a *home*, the replica that alone decides about it. The methods that
    change a task raise ``Unreachable`` if the home does not answer within their ``timeout_ms``. The
    request is kept, and counts once the home gets it, unless another worker has the task by then.

    These methods take a ``Task`` that ``claim`` returned, its text ``ID:NUMBER``, or an id alone,
    which means whichever worker has the task.

    A worker that disconnects while it waits in ``claim`` gets no task. If it dies just as its claim
    is granted, the task stays claimed until the lease expires.
    """

    def add(
        self,
        value: Any,
        *,
        kind: str = "",
        max_claims: int = 3,
        home: int | str | None = None,
        delay_ms: int = 0,
        due_us: Moment | None = None,
        priority: int = 0,
        retry_ms: int | None = None,
        longest_retry_ms: int = 0,
        key: str = "",
    ) -> Task:
        """Add a task with any value, and return it. In a transaction it is added by the commit.

        - ``kind`` lets workers choose among tasks.
        - ``max_claims``, from 1 to 1,000, is how many claims may end without success before the
          task has failed.
        - ``home`` is the id of the replica that decides about it, by default this one. For a
          machine that is not always on, name a member that is.
        - ``delay_ms`` or ``due_us`` keeps workers from getting the task early, by the clock of its
          home. The time is a ``datetime`` with its zone, ISO 8601 text, or microseconds since 1970.
        - ``priority``, from -1,000,000 to 1,000,000: higher ones are handed out first.
        - ``retry_ms`` is the pause after the first failure, five seconds by default. It doubles
          with each further one, up to ``longest_retry_ms``, which is an hour by default. With 0, a
          failed task is handed out again at once. The default pause does not follow a lease that
          has ended, since the task has waited for that already.
        - ``key``, of at most 256 letters, makes the call idempotent: if the space has a task with
          this key, in any state, that task is returned, and its ``is_new`` is false. Adds in
          regions that are cut off from each other are one task too, because its default home is the
          cluster's oldest member. If you pass ``home``, pass the same one everywhere. The first
          call that finds a finished task under its key logs a warning, since no worker will run it.

        In a transaction with an ``operation_id``, the default home is the oldest member too. So
        attempts in several regions add one task, if they give it the same value and kind.

        Within a priority, a worker gets its own node's tasks first, longest wait first.

        A task's result has the same size limit as its value. Store larger data separately, and
        refer to it from the task.

        Raises ``LimitExceeded`` for a value of more than about half the limit of a value.
        """

    def work(
        self,
        handler: Callable[[Task], Any],
        *,
        kinds: Iterable[str] = (),
        concurrency: int = 1,
        for_ms: int = 30000,
        worker: str = "",
        grace_ms: int = 5000,
        stop: StopFlag | None = None,
    ) -> None:
        """Claim tasks and call ``handler(task)`` for each, until the process gets SIGTERM.

        The handler's return value is the task's result, and an exception is a failed attempt. A
        coroutine function runs on the event loop, and is cancelled if its task is cancelled or its
        lease is lost. A plain function runs in a thread, and always runs to its end.

        - ``kinds`` and ``worker`` are those of ``claim``.
        - ``concurrency``, from 1 to 1,000, is the most handlers that run at once.
        - ``for_ms`` is the length of each lease, which is extended while the handler runs. The
          tasks of a worker that has died wait this long.
        - ``grace_ms`` is how long running handlers may go on after SIGTERM. Their tasks are then
          given back, which does not count towards ``max_claims``.
        - ``stop``, an ``asyncio.Event`` or ``threading.Event``, ends the call in place of SIGTERM.
          Pass it off the main thread, and if the worker is only a part of the program.

        The call waits for a node that is down. Cancelling it gives all tasks back at once. Raises
        ``Closed`` if the memory is closed, and the errors of ``claim`` that a retry cannot mend,
        such as ``Forbidden``.

        After ``grace_ms`` a coroutine is cancelled and gets a second to clean up, whereas a thread
        keeps running and may overlap with another worker. A thread whose task is lost counts
        towards ``concurrency`` until it ends. If the node or home is unreachable, shutdown gives up
        within 30 seconds. The program's own SIGTERM handler is still called, and is restored
        afterwards.
        """

    def claim(
        self,
        *,
        for_ms: int = 300000,
        kinds: Iterable[str] = (),
        worker: str = "",
        timeout_ms: int = 10000,
    ) -> Task | None:
        """Take the next waiting task; return ``None`` if none comes within ``timeout_ms``.

        - ``for_ms`` is the length of the lease, at most 30 days. After it another worker gets the
          task, so call ``extend`` in time.
        - ``kinds`` are the kinds of tasks to take, by default all.
        - ``worker`` is the name to show in the task, by default the session's author.

        A call that is cancelled takes no task. Raises ``ConditionFailed`` if the lease was so short
        that it ended before the answer came, and ``InvalidValue`` in a transaction.
        """

    def extend(self, task: Task | str, *, for_ms: int = 300000, timeout_ms: int = 10000) -> int:
        """Let the lease end ``for_ms`` from now; return its new end, as ``Task.until_us``.

        Raises ``ConditionFailed`` if another worker has the task, or it was cancelled: stop working
        on it then.
        """

    def done(self, task: Task | str, result: Any = None, *, timeout_ms: int = 10000) -> None:
        """Finish a task. It can be read with its ``result``, by default for a week.

        Raises ``ConditionFailed`` if another worker has claimed it since: only that worker's result
        counts.
        """

    def done_and_claim(
        self,
        task: Task,
        result: Any = None,
        *,
        for_ms: int = 300000,
        kinds: Iterable[str] = (),
        timeout_ms: int = 10000,
    ) -> Task | None:
        """Finish a task like ``done``, and take the next one with the same request if it can.

        It can if this node is the home of both tasks, the next one is waiting, and neither is about
        a person. Otherwise the call returns ``None`` without waiting for a task: call ``claim``
        then. ``for_ms`` and ``kinds`` are those of ``claim``.
        """

    def release(
        self,
        task: Task | str,
        error: str | BaseException | None = NO_ERROR,
        *,
        timeout_ms: int = 10000,
    ) -> None:
        """Give a task back to the queue, behind the other tasks of its priority.

        With an ``error``, the claim counts as a failure: after ``max_claims`` of them the task has
        failed. Of the text or exception 1,000 characters are kept. An empty text is no error,
        unless the caller is handling an exception without text, as in ``release(task, str(error))``
        for a ``TimeoutError``. Without an error, the id of a failed task lets it be tried again,
        like ``retry``.

        Raises ``ConditionFailed`` if another worker has the task, or it is done or cancelled.
        """

    def cancel(self, task: Task | str, *, timeout_ms: int = 10000) -> None:
        """Cancel a task: no worker gets it any more, and by default it can be read for a week.

        A worker that holds it gets ``ConditionFailed`` from ``extend`` and ``done``. Raises
        ``ConditionFailed`` if the task is done. An API key without the role admin may cancel only
        tasks that its author added or holds, else ``Forbidden`` is raised.
        """

    def remove(self, task: Task | str, *, timeout_ms: int = 10000) -> None:
        """Delete a task with its result, so that its ``key`` can be added again.

        Raises ``ConditionFailed`` while a worker holds it: cancel it first. An API key without the
        role admin may remove only tasks that its author added, else ``Forbidden`` is raised.
        """

    def retry(self, task: Task | str, *, timeout_ms: int = 10000) -> None:
        """Let a failed or cancelled task wait again, due at once and with all its ``max_claims``.

        A waiting task stays as it is. Raises ``ConditionFailed`` if the task is claimed or done. An
        API key without the role admin may retry a cancelled task only if its author added it.
        """

    def wait(self, task: Task | str, *, timeout_ms: int = 10000) -> Task:
        """Wait until a task is done, failed or cancelled, and return it with its ``result``.

        After ``timeout_ms`` it returns the task as it is, so look at its ``state``. Raises
        ``ConditionFailed`` if this node has no such task, or it is removed meanwhile.
        """

    def get(self, name: str) -> Task | None:
        """Return a task by its id, as this node knows it; ``None`` if there is none."""

    def list(self, state: str = "", *, after: str = "", limit: int = 1000) -> list[Task]:
        """Return at most ``limit`` tasks as this node knows them, oldest first.

        ``state`` is ``"waiting"``, ``"claimed"``, ``"done"``, ``"failed"`` or ``"cancelled"``, or
        empty for all; any other raises ``InvalidValue``. Pass the id of the last task as ``after``
        to get the next page. Tasks with a ``key`` come last.
        """

    def counts(self) -> TaskCounts:
        """Return how many tasks are in each state, and the age of the oldest that is due."""

    def guard(self, task: Task) -> None:
        """Make a transaction conditional on the worker still holding the task.

        Call it as ``transaction.space(…).tasks.guard(task)``, before the worker's writes. It raises
        ``ConditionFailed``, at once or at the commit, if the task has ended or was claimed again.
        The check uses the state of the worker's node, which may lag behind the task's home. Outside
        of a transaction it raises ``InvalidValue``.
        """


@shell_of(Space)
class SyncSpace[R](Shell):
    """A namespace of keys with a policy of its own; ``memory.space(*labels)`` returns one.

    Each datatype has a method that returns the *handle* of a key, without reading or writing
    anything. The datatype is part of the address, so a counter and a set may share a key. ``put``,
    ``get``, ``update`` and ``delete`` work on registers.

    ```python
    notes = memory.space("team", "notes")
    notes.put("city", "Rome")
    notes.counter("visits").increment()
    notes.set("tags").add("travel")
    print(notes.get("city"), notes.keys("counter"))
    ```

    ``R`` in the signatures is the result of a write. In the space of a memory or a session, a write
    gives a ``Committed`` once it is durable. In the space of a transaction it only adds a step.

    A value is ``None``, a bool, an integer of up to 64 bits, a float, text, bytes, a list, or a
    dict with text keys. A write raises ``InvalidValue`` for anything else, ``LimitExceeded`` for a
    value that is too large, and ``QuotaExceeded`` above a quota of the space's policy.
    """

    @property
    def name(self) -> SpaceName:
        """The labels of the space."""

    @property
    def facts(self) -> SyncFacts:
        """The facts that agents remember in this space; ``facts.of(user=…)`` selects a user's."""

    @property
    def spread_facts(self) -> SyncSpreadFacts:
        """Facts whose users are divided among spaces below this one, and so among shards."""

    @property
    def files(self) -> SyncFiles:
        """The files of this space: texts that merge by lines, and binary files."""

    def handle(self, datatype: str, key: str) -> SyncHandle[R]:
        """Return the handle of a key whose datatype is given by name, such as ``"counter"``.

        Raises ``UnknownName`` if there is no such datatype.
        """

    def register(self, key: str) -> SyncRegister[R]:
        """Return a register: one value, of which the policy picks one after concurrent writes."""

    def multi_value(self, key: str) -> SyncRegister[R]:
        """Return a register that is always read as the list of its concurrent values."""

    def flag(self, key: str, *, disable_wins: bool = False) -> SyncFlag[R]:
        """Return a flag: a boolean that is off until it is enabled.

        Of concurrent writes ``enable`` wins, or ``disable`` with ``disable_wins``. The two are
        different datatypes, so always pass the same argument for a key.
        """

    def counter(self, key: str, *, grow_only: bool = False) -> SyncCounter[R]:
        """Return a counter. With ``grow_only`` it is another datatype, which only counts up."""

    def bounded_counter(self, key: str) -> SyncBoundedCounter[R]:
        """Return a bounded counter: a budget that all regions together cannot overspend."""

    def set(self, key: str, *misplaced: Never, remove_wins: bool = False) -> SyncSet[R]:
        """Return a set. To write a value under a key, call ``put``.

        Of concurrent writes of an element ``add`` wins, or ``remove`` with ``remove_wins``. The two
        are different datatypes, so always pass the same argument for a key.
        """

    def map(self, key: str) -> SyncMap[R]:
        """Return a map, whose members merge one by one at any depth."""

    def log(self, key: str) -> SyncLog[R]:
        """Return a log: a list that keeps all appended entries, in one order on all replicas."""

    def stream(self, name: str) -> SyncStream[R]:
        """Return a stream of events, which consumers read from a cursor on."""

    @property
    def tasks(self) -> SyncTasks[R]:
        """The task queue of this space: each task is held by one worker at a time."""

    def audit(self, key: str) -> list[dict[str, Any]]:
        """Return the events with a ``key`` in all streams of this space, and their answers.

        They are in canonical order. Each is a dict with the fields of the event, and:

        - ``stream``: the name of its stream;
        - ``said``: one line that describes it;
        - ``known``: the facts of its ``basis``, as they were then;
        - ``answered_by`` and ``undone_by``: the lines of the events that answer or undo it.

        Raises ``NotCaughtUp`` while the node still fetches older events.

        The audit reads only streams that have the key or have archived events, which are not
        indexed. If a prompt included an event from a stream without the key, only its dot is shown.
        """

    def document(self, key: str) -> SyncDocument[R]:
        """Return a collaborative document (pycrdt, Yjs), whose concurrent edits merge."""

    def blob(self, key: str) -> SyncBlob:
        """Return a blob: up to 256 MiB of bytes, written and read as a whole.

        Raises ``InvalidValue`` in a transaction, because a blob takes several transactions of its
        own.
        """

    def put(self, key: str, value: Any, *, ttl_ms: int | None = None) -> R:
        """Set a register: short for ``register(key).set(value)``.

        With ``ttl_ms`` the value expires after so many milliseconds.
        """

    def put_many(self, values: Mapping[str, Any]) -> R:
        """Set several registers, by key, in one transaction."""

    def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        default: Any = None,
        *,
        ttl_ms: int | None = None,
        attempts: int = 100,
    ) -> Any:
        """Replace the value of a register by what ``function`` returns for it, and return that.

        ```python
        profiles = memory.space("profiles")
        profiles.update("ada", lambda old: {**old, "city": "Rome"}, default={})
        ```

        No update is lost among the tasks, threads and processes that write at one node: if the
        register changes meanwhile, ``function`` is called again with the newer value. So it should
        have no side effects. After ``attempts`` calls, ``ConditionFailed`` is raised. Updates at
        different nodes merge like any ``put``, so count with a ``counter``. A conflict in a part
        that the function leaves alone stays listed.

        - ``function`` gets a copy of the value, or of ``default`` if there is none. If it raises,
          or returns the stored value, nothing is written. The result ``None`` raises
          ``InvalidValue``, since it usually means that a ``return`` is missing.
        - The new value is about the persons of the old one, and expires when that would have. With
          ``ttl_ms`` it expires after so many milliseconds instead.

        A synchronous memory calls ``function`` on the caller's thread. An asynchronous one awaits a
        coroutine function, and calls any other in a thread.

        Raises ``InvalidValue`` in a transaction, which could not be tried again. There, pass
        ``base`` or ``expect`` to ``Register.set``.
        """

    def delete(self, key: str) -> R:
        """Delete a register: short for ``register(key).delete()``."""

    def get(
        self,
        key: str,
        default: Any = None,
        *,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Any:
        """Return the value of a register, or ``default`` if it holds none.

        With the context ``at_least``, the read first waits until this replica has received it, and
        raises ``NotCovered`` after ``timeout_ms``.
        """

    def get_many(
        self, keys: Sequence[str], *, at_least: AnyContext | None = None, timeout_ms: int = 10000
    ) -> list[Any]:
        """Return the values of registers in the order of ``keys``, ``None`` for an empty one.

        This is much faster than one ``get`` each. ``at_least`` and ``timeout_ms`` are those of
        ``get``.
        """

    def keys(
        self,
        datatype: str = "register",
        *,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[str]:
        """Return the sorted keys of one datatype, which is named like ``"register"`` or ``"set"``.

        Only keys that begin with ``prefix`` are listed, at most ``limit``. Pass the last key of a
        page as ``after`` to get the next page. With ``reverse`` the order is descending. The
        keys under which ``files`` are stored are left out. Raises ``UnknownName`` for an unknown
        datatype.
        """

    def all_keys(
        self, *, prefix: str = "", after: str = "", limit: int | None = None, reverse: bool = False
    ) -> dict[str, list[str]]:
        """Return the keys of all datatypes, each with the names of the datatypes that use it.

        The order and the arguments are those of ``keys``. The list has all that is stored, and so
        also the keys of files.
        """

    def conflicts(self) -> list[Conflict]:
        """Return the places of this space, and of its groups, that hold concurrent values now."""

    def settle(
        self, rule: Callable[[Conflict], Any], *, prefix: str = "", follow: bool = True
    ) -> int:
        """Let ``rule`` settle conflicts of values as they arise, until the call is cancelled.

        ``rule`` gets the ``Conflict`` of each register, multi-value, map member and file whose key
        begins with ``prefix``. It returns the value that replaces the ``siblings``, or ``None`` to
        leave the conflict open. It may be a coroutine function; any other runs in a thread. Its
        errors end the call. With ``follow=False`` the call visits only the present conflicts, and
        returns the number that it has settled.

        In a cluster, one of the running calls with the same prefix, trust and name of the rule
        asks first. Another asks if that one leaves the conflict open, is silent for 15 seconds, or
        has waited 75 seconds for its rule. A call with ``follow=False`` waits for no other.

        If several regions settle one conflict at once, all keep the same one of their answers, and
        the rule is not asked again. The value keeps the persons and the expiry of its sources. A
        conflict with a value of higher trust stays open, unless ``trust_ordered`` is false.

        A sibling's value is the merge with that side's contested parts, and ``conflict.answer``
        decides them one by one. Where nothing merges, an answer that equals a sibling keeps that
        sibling's persons and expiry. Any other answer is about the persons of all siblings, and
        expires with the last of them. It is dropped if a sibling is deleted or erased while the
        rule runs. Blobs, tasks and documents are not settled. A file's key begins with the path at
        which it was created; see ``Files.settle``.

        An answer lists the writes that it covers in the metadata ``$settles``. Of two concurrent
        answers, one that covers all writes of the other wins, unless it has less trust. If they
        only overlap, the rule gets one answer and the other's remaining writes from the history.
        The rule may count a write twice if the history no longer has those, or if a conflict
        exceeds 64 writes. An application's write always counts as new, even if it was computed from
        a sibling.
        """

    def policy(self, *, at_least: AnyContext | None = None) -> Policy:
        """Return the policy that applies: each setting as chosen here or above, else its default.

        ``at_least`` is a context to wait for first, as in ``get``.
        """

    def set_policy(self, policy: Policy) -> R:
        """Change the settings that ``policy`` names, in every region; the others stay.

        To turn a setting off, name it: ``Policy(quota_keys=None)``. The spaces below inherit what
        they have not chosen, unless ``below`` is false. ``replace(space.policy(), ...)`` names what
        it changes, and an unchanged result of ``policy()`` brings that policy back. ``Policy()``
        withdraws all that the space has chosen. Raises ``UnknownName`` for an unknown resolver,
        ``InvalidValue`` for a schema that merges cannot follow, and ``ConditionFailed`` for any
        schema while a member of the cluster runs an older version.
        """


@shell_of(ChangeFeed)
class SyncChangeFeed(SyncFeed[Change]):
    """A feed of all changes after a cursor, each delivered once and in causal order.

    ``memory.changes`` opens it. Iterate over single changes, or call ``next`` for whole parts. A
    change names the place and the author of a write; read the place to get its value. Only one task
    may read a feed at a time.

    ```python
    with memory.changes("notes") as feed:
        memory.space("notes").put("city", "Rome")
        for change in feed:
            print(change.key, change.author)
            break
        saved = str(feed.cursor)  # later: memory.changes("notes", after=saved)
    ```

    Reading raises ``HistoryGap`` if the log no longer holds the next changes: read the state again,
    then open a feed after the context in ``details["resume"]``. It raises ``Closed`` once the feed
    or its memory is closed. The feed of a client survives lost connections, at another node if
    necessary. If it finds no node within the client's time-out, reading raises ``Unreachable`` and
    may be repeated. If changes that it has delivered are lost, it raises one ``HistoryGap`` with
    ``details["lost"]``, and the next read goes on.
    """

    @property
    def cursor(self) -> Context:
        """Covers all delivered parts: a feed opened ``after`` it continues, at any node."""

    @property
    def lagged(self) -> int:
        """How often the reader was too slow, so that the feed had to continue from the log."""

    def next(self) -> Part | Lagging:
        """Wait for the next ``Part``: some changes, and usually the cursor behind them.

        Returns a ``Lagging`` if the reader has fallen too far behind. No change is lost then: the
        following parts come from the log.
        """

    def close(self) -> None:
        """Close the feed. Closing it again does nothing."""


@shell_of(OpenTransaction)
class SyncOpenTransaction(SyncBlock["SyncOpenTransaction"]):
    """A transaction that is being built: writes to its spaces become its steps.

    ```python
    with memory.transaction() as both:
        both.space("plans").put("diet", "vegan")
        both.space("notes").log("journal").append("asked everybody")
    print(both.committed.context)
    ```

    It commits when the block ends, and raises the errors of its steps there: then nothing is
    written. An exception inside the block discards it. Reads in the block show committed values,
    not these steps. A step has its value as it was at the call.

    Writes of handles need not be awaited. Calls of ``facts`` that were not awaited run before the
    commit; if one of them fails, nothing is committed. Files and blobs cannot be written in a
    transaction. A write after the block raises ``LocalError``.
    """

    @property
    def committed(self) -> Committed | None:
        """The outcome of the commit; ``None`` until the block has ended."""

    @property
    def transaction(self) -> Transaction:
        """The steps so far, as a ``Transaction`` object."""

    def space(self, *labels: AnySpace, about: str | Sequence[str] = ()) -> SyncSpace[None]:
        """Return a space whose writes become steps of this transaction.

        ``about`` names persons whose data these writes are, in addition to those of the session.
        """

    def put(self, space: SpaceName, key: str, value: Any) -> None:
        """Set a register without a handle, which is faster. ``space`` is a tuple of labels."""

    def put_many(self, space: SpaceName, items: Mapping[str, Any]) -> None:
        """Set many registers, by key. ``space`` is a tuple of labels."""

    def count_many(self, space: SpaceName, items: dict[str, int]) -> None:
        """Increment many counters, each by its amount. ``space`` is a tuple of labels."""


@shell_of(Session)
class SyncSession(Shell):
    """One author's access to a memory: its writes carry the same author, trust and durability.

    ``memory.session`` makes one. Sessions are cheap and need no closing: make one per agent. A
    memory is itself a session, with the default options.

    ```python
    ada = memory.session(author="ada", trust=2)
    ada.space("team", "notes").put("city", "Rome")
    # In another region, this read waits for all writes of the session.
    print(memory.space("team", "notes").get("city", at_least=ada.context))
    ```
    """

    @property
    def context(self) -> Context:
        """Covers all writes of this session: pass it as ``at_least`` to read them anywhere."""

    @property
    def options(self) -> WriteOptions:
        """The author, trust, durability and time-out of this session's writes."""

    def space(self, *labels: AnySpace) -> SyncSpace[Committed]:
        """Return the space with these labels, such as ``space("team", "notes")``.

        Each of its writes is a transaction of its own. A space exists once something is written to
        it. Raises ``InvalidValue`` or ``LimitExceeded`` for labels that cannot name a space.

        A whole name can be passed as one tuple, as in ``space(item.space)``. A single label with a
        slash needs that form: ``space("team/notes")`` is refused, since commands read it as two.
        """

    def session(self, **options: Unpack[SessionOptions]) -> SyncSession:
        """Return a new session, which has the options of this one unless they are given.

        - ``author`` is stored with each write.
        - ``trust`` is a number, 0 by default. A write never replaces or removes data of higher
          trust: see ``Policy.trust_ordered``.
        - ``durability`` says on which disks a write is when it returns: of this node (``"local"``,
          the default), of every node of its ``"region"``, of a node in a ``"majority"`` of regions,
          or in ``"all"``. If that takes too long, the write raises ``DurabilityTimeout``, but it is
          done.
        - ``timeout_ms`` bounds each wait of a write, 10 seconds by default.
        - ``after`` is a context that the replica must have received before it takes a write.
        - ``about`` names the person, or the persons, whose data is written: ``erase`` removes it.

        Raises ``InvalidValue`` for any other option; an ``operation_id`` belongs to a single
        ``transaction``.
        """

    def made_from(self, context: AnyContext) -> SyncSession:
        """Return a session for data that was read at a context, such as a model's answer to it.

        An erasure that the context lacks applies to the session's writes, so slow work cannot bring
        erased data back. A write about the erased person, or to a key of the erasure's ``places``,
        raises ``ConditionFailed`` with ``details["is_erased"]``. At a node that the erasure has not
        reached yet, the write succeeds and is erased when the erasure arrives.

        Pass the ``context`` of the first read, or ``memory.joined()`` from before it. Only the
        latter covers all shards, so use that if the write may go to another shard than the read.

        ``facts.add`` with ``extract`` or a decision policy, ``facts.resolve``, a document's
        ``edit`` and a task's result are guarded automatically, and raise the same error. An agent's
        turn, an SDK session and a run's events continue without being stored.
        ``files.write(base=)``, a document's ``load`` and ``update``, and LangGraph's store outside
        a graph are not guarded.
        """

    def transaction(self, *, operation_id: bytes | str | None = None) -> SyncOpenTransaction:
        """Build a transaction in an ``with`` block; it commits when the block ends.

        Its writes become visible together or not at all, on every replica: see ``OpenTransaction``.

        ``operation_id``, of at most 64 bytes, makes your own retries safe. If one of the last
        100,000 such ids is used again, nothing is written, and the outcome says ``repeated``. If it
        was used for other keys or amounts, the block raises ``InvalidValue``.
        """

    def commit(self, transaction: Transaction) -> Committed:
        """Commit a ``Transaction`` object; ``transaction`` is simpler."""

    def undo(
        self, *, author: str, since: Moment, space: AnySpace | None = None, dry_run: bool = False
    ) -> list[Undone]:
        """Undo what an author has written since a moment: see ``MemoryProtocol.undo``.

        The restored values are written with this session's author, and at most its trust.
        """


@shell_of(MemoryProtocol)
class SyncMemoryProtocol(Shell):
    """The interface of a memory: embedded in this process (``Memory``) or in a node (``Client``).

    Code that is written for it works with both; only the line that opens the memory differs.
    ``SyncMemory`` has the same methods without ``await``. Most programs begin with ``space`` or
    ``session``; the other methods look across spaces, or into the past.

    ```python
    memory.space("team", "trips").put("rome", {"days": 3})
    for item in memory.select("team", where={"days": {"$gte": 3}}):
        print(item.space, item.key, item.value)
    ```

    Every call raises ``Closed`` after ``close``. Calls of a client may also raise ``Unreachable``,
    ``Overloaded``, and with an API key ``Forbidden``.
    """

    @property
    def limits(self) -> Limits:
        """The limits that writes are checked against, such as the size of a value."""

    @property
    def replica_id(self) -> int:
        """The id of the replica that writes go to; commands show it as 16 hexadecimal digits."""

    def now_us(self) -> int:
        """Return the time by the node's clock, in microseconds since 1970."""

    def draw_number(self) -> int:
        """Return a number of 64 random bits."""

    def read(
        self,
        space: AnySpace,
        datatype: AnyDatatype,
        key: str,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Read one key of any datatype; ``space.register(key).read()`` and its like are simpler.

        - ``space`` is a tuple of labels, or a single label. ``datatype`` is a name such as
          ``"register"``.
        - ``at_least`` is a context, such as that of a write in another region. The read waits until
          this replica has received all of it, and raises ``NotCovered`` after ``timeout_ms``.
        - ``as_of`` is a context of the past, such as ``moment`` returns. The read shows the key as
          it was then, with the same result on every replica that holds the history.

        Raises ``UnknownName`` for an unknown datatype, and ``HistoryGap`` if the history no longer
        reaches back to ``as_of``. Its ``details["resume"]`` is the earliest context that can be
        read.
        """

    def read_member(
        self,
        space: AnySpace,
        datatype: AnyDatatype,
        key: str,
        member: Any,
        *,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Read one member of a map, by its path, or whether an element is in a set.

        It takes the other arguments of ``read``, and costs the same however large the map or set
        is. ``Map.get`` and ``Set.contains`` are simpler.
        """

    def read_updates(
        self,
        space: AnySpace,
        key: str,
        *,
        after: Context | None = None,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Read the stored updates of a document; ``Document.load`` is simpler.

        With ``after`` only the updates beyond that context are read. They are the ``entries`` of
        the reading; its ``value`` is the number of all updates. ``at_least`` and ``timeout_ms`` are
        those of ``read``.
        """

    def read_log(
        self,
        space: AnySpace,
        key: str,
        *,
        last: int | None = None,
        before: str | None = None,
        at_least: AnyContext | None = None,
        as_of: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> Reading:
        """Read a page of the last entries of a log: see ``Log.read``."""

    def read_events(
        self,
        space: AnySpace,
        stream: str,
        *,
        after: AnyContext | None = None,
        last: int | None = None,
        key: str = "",
        order: str = "arrival",
        limit: int = 500,
        wait_ms: int = 0,
        buckets: Collection[int] | None = None,
    ) -> EventsRead:
        """Return a page of the events of a stream: see ``Stream.read``.

        ``buckets`` selects the events of these buckets, numbers from 0 to 31, and the cursor passes
        all others. A page may then be empty before the stream has ended: read on from its cursor.
        """

    def history(
        self,
        space: AnySpace,
        datatype: AnyDatatype,
        key: str,
        *,
        after: str | None = None,
        limit: int = 100,
    ) -> KeyHistory:
        """Return a page of at most ``limit`` versions of a key, oldest first.

        The order is the canonical one, which is the same in every region. Pass the page's
        ``cursor`` as ``after`` to get the next page. Raises ``InvalidToken`` if ``after`` is no
        such cursor.
        """

    def moment(
        self, *, at_us: Moment | None = None, region: str | None = None, dot: str | None = None
    ) -> Context:
        """Return the context that a time or a write stands for, to pass as ``as_of`` or ``after``.

        - ``at_us`` alone: all that had arrived at this replica by then. The time is a ``datetime``
          with its zone, ISO 8601 text, or microseconds since 1970.
        - ``at_us`` and ``region``: all that this region is known to have had by then.
        - ``dot`` alone: one write, such as ``Committed.dot``, with its transaction and all that its
          replica knew.

        Raises ``InvalidValue`` for another combination, ``UnknownName`` for an unknown region,
        ``NotCovered`` for a write that has not arrived, and ``HistoryGap`` if the history no longer
        reaches back that far.
        """

    def get_many(
        self,
        space: AnySpace,
        keys: Sequence[str],
        *,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10000,
    ) -> list[Any]:
        """Return the values of many registers in the order of ``keys``, ``None`` for an empty one.

        This is much faster than one ``read`` each, since it returns no siblings and no context.
        ``at_least`` and ``timeout_ms`` are those of ``read``.
        """

    def keys(
        self,
        space: AnySpace,
        datatype: AnyDatatype,
        *,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[str]:
        """Return the sorted keys of one datatype in a space, without those that have expired.

        Only keys that begin with ``prefix`` are listed, at most ``limit``. Pass the last key of a
        page as ``after`` to get the next page. With ``reverse`` the order is descending, and the
        next page holds the keys before ``after``.
        """

    def conflicts(
        self, space: AnySpace | None = None, *, merged: bool = False, groups: bool = True
    ) -> list[Conflict]:
        """Return the places that hold concurrent values now, in one space or in all.

        Tasks, files whose concurrent edits were merged, and a team's findings that differ only in
        spelling or as older news need no decision. They are listed only with ``merged``.

        A spread space comes with its groups, on whichever shards they lie, unless ``groups`` is
        false.
        """

    def usage(self, space: AnySpace) -> dict[str, int | None]:
        """Return how many ``keys`` and live ``entries`` a space holds on this replica.

        The dict also has ``quota_keys`` and ``quota_entries`` of the space's policy, each ``None``
        if there is no quota.
        """

    def mentions(
        self,
        words: str = "",
        *,
        about: str = "",
        author: str = "",
        since: Moment | None = None,
        based_on: Iterable[Mention] = (),
        space: AnySpace | None = None,
    ) -> list[Mention]:
        """Search for a person's data: return the live entries and events that match all arguments.

        - ``words``: text that occurs in the key, field, value or author. A text of up to four
          letters matches only as a whole word.
        - ``about``: the person whom the data was written about: see ``session``.
        - ``author`` and ``since``: the author, and the earliest time of writing, as a ``datetime``
          with its zone, ISO 8601 text, or microseconds since 1970.
        - ``based_on``: results of an earlier search. Data matches if it names them as its evidence.
        - ``space``: limits the search to one space.

        Pass the result to ``erase`` as ``places``.

        Words are also found in files, blobs and documents, behind JSON, HTML and URL escapes, and
        across blob parts or events without kind and key, such as streamed tokens. A search reads
        the whole archive, but unpacks no packed table.
        """

    def erase(
        self,
        subject: str,
        *,
        reason: str,
        requested_by: str = "",
        places: Iterable[Mention] = (),
        derived: bool = False,
        replace: Iterable[str] = (),
        keep_doubtful: bool = False,
        operation_id: bytes | str | None = None,
    ) -> str:
        """Erase the data of a person from all members, for good; return the id of the erasure.

        This removes all that was written ``about`` the ``subject``, the facts of that user, and the
        items of a ``CrdtStore`` that are evidently that user's. What is written later stays.

        - ``reason`` and ``requested_by`` are kept with the erasure, and shown by ``erasures``.
          The person's names are taken out of them.
        - ``places`` are further entries to remove, as ``mentions`` returns them.
        - ``derived`` also removes the facts that name removed data as their evidence.
        - ``replace`` lists names of the person that become pseudonyms in what stays: as authors,
          and as keys, fields and elements that are exactly such a name.
        - ``keep_doubtful`` confirms that the unmarked items which ``mentions("items:ID")`` still
          finds are not the person's. Without it, they keep the erasure from being ``complete``.
        - ``operation_id``, of at most 64 bytes, makes your own retries safe, at any node and any
          time: a repetition erases nothing that was stored since. The id of the erasure is a hash
          of it, so keep the person's name out of it. After ``Unreachable``, pass the error's
          ``details["operation_id"]``. An id of another person's erasure raises an error.

        Reads at this replica no longer show the data once the call returns. Other members follow
        when they hear of it, and each then removes the bytes from its disk: ``erasures`` shows the
        progress. An API key needs the role ``admin`` for all spaces, else ``Forbidden`` is raised.

        Two refusals come before anything is erased. ``UnknownName``: nothing is marked with
        ``subject``, but something with an id that differs only in case or blanks; its details have
        those ids under ``similar``, and ``keep_doubtful`` overrides it. ``ConditionFailed``: edits
        have mixed the person's data with that of others in a value, document or file.

        An event in ``places`` is erased with this node's rejected copies of it, its undo event and
        its stream's summaries; a task with its result; and a fact with its verdicts. Idempotency
        keys become keyed hashes, so retries still count once. With ``derived``, a node that lacks
        the archive or older events logs a warning and keeps the facts that cite those events.

        Data that crdtmem derives from a marked entry inherits its persons, and is erased with it.
        This covers a task's claims, errors and result; an event's summary, undo event and partial
        copy in a fork; later edits of a file and compacted updates of a document; the value that
        settles a conflict; a removal from a remove-wins set; a prolonged expiry; and copies made by
        ``join``, import, rescue and undo.

        An erasure unpacks only the tables from which it removes entries. Erasures that arrive
        together share one pass over the disk.

        During a shard split, both shards erase the ``places``, because both still hold them.
        ``derived`` exchanges the ids of the affected entries with all shards, including those
        closed to the caller's region. If a shard was unreachable, erasing the person again also
        completes the earlier erasure. The receipt has each shard's signed part under ``by_shard``.
        """

    def erasures(self) -> list[dict[str, Any]]:
        """Return all erasures of persons, the newest first.

        Each is a dict with its ``id``, ``reason``, ``requested_by`` and ``time_us``, the progress
        of its ``members``, and whether it is ``complete``. The store of one shard cannot know that,
        and says false: its dicts also have ``complete_in_shard`` and ``unchecked_shards``.

        ``found`` says what the node that took the erasure held: ``"marks"`` of the person, only the
        given ``"places"``, or ``"nothing"``.
        """

    def receipt(self, identity: str, *, subject: str = "") -> dict[str, Any]:
        """Return the receipt of the erasure with the id ``identity``, signed by the members.

        ``crdtmem receipt`` checks it, also without a node. It holds a keyed hash in place of the
        person's name. Raises ``UnknownName`` if there is no such erasure, or if ``subject`` is
        given and is another person.
        """

    def erasures_digest(self) -> int:
        """Return a number that changes with each erasure of a person.

        A program that caches data compares it with the last one, and drops its cache if they
        differ. It is ``NO_ERASURES`` before the first erasure.
        """

    def joined(self) -> Context:
        """Return the context of all writes that reads at this replica see now."""

    def wait_for(self, context: AnyContext, *, timeout_ms: int = 10000) -> Context:
        """Wait until this replica has received all writes of a context; return its own context.

        Raises ``NotCovered`` after ``timeout_ms``.
        """

    def changes(
        self,
        space: AnySpace | None = None,
        *,
        after: AnyContext | None = None,
        limit_batches: int = 10000,
        prolonged: bool = False,
        redacted: bool = False,
        groups: bool = True,
    ) -> SyncChangeFeed:
        """Open a ``ChangeFeed`` of one space, or of all.

        - ``after`` is the context where it begins, such as the cursor of an earlier feed. By
          default it begins now.
        - ``limit_batches`` is how many batches of writes may wait in memory for the reader. Beyond
          that the feed continues from the log, and loses nothing.
        - ``prolonged`` also reports the keys of which only the expiry was moved.
        - ``redacted`` lets the feed continue past the erasure of a person, without the erased
          changes. A feed of all spaces then also continues past changes that a policy's
          ``history_days`` removed.
        - ``groups=False`` leaves out the groups of a spread space. Otherwise the feed needs all
          shards on which these may lie. If these are several, it has the ``HistoryGap``s of a feed
          of all spaces.

        Raises ``HistoryGap`` if the log does not reach back to ``after``, or if changes since then
        were erased and ``redacted`` is not set.
        """

    def recall(
        self, space: SpaceName, query: RecallQuery, *, timeout_ms: int = 10000
    ) -> RecallPage:
        """Return the facts of a space that match a question best; ``Facts.recall`` is simpler.

        ``timeout_ms`` bounds the wait for the query's ``at_least``.
        """

    def find_facts(self, space: SpaceName, query: FactQuery) -> FactPage:
        """Return a page of a space's facts, newest first; ``Facts.get_all`` is simpler."""

    @property
    def context(self) -> Context:
        """Covers the writes of the memory itself; each session has a context of its own."""

    @property
    def options(self) -> WriteOptions:
        """The author, trust, durability and time-out of the writes of the memory itself."""

    @property
    def region(self) -> str:
        """The region of the replica that writes go to."""

    def space(self, *labels: AnySpace) -> SyncSpace[Committed]:
        """Return the space with these labels: see ``Session.space``."""

    def session(self, **options: Unpack[SessionOptions]) -> SyncSession:
        """Return a session with an author, trust or other options: see ``Session.session``."""

    def made_from(self, context: AnyContext) -> SyncSession:
        """Return a session whose writes cannot undo a later erasure: see ``Session.made_from``."""

    def transaction(
        self, *, operation_id: bytes | str | None = None
    ) -> SyncBlock[SyncOpenTransaction]:
        """Build a transaction in an ``with`` block: see ``Session.transaction``."""

    def commit(self, transaction: Transaction, options: WriteOptions | None = None) -> Committed:
        """Commit a ``Transaction`` object durably; ``transaction`` is simpler.

        Without ``options`` those of the memory count, and the write is added to its ``context``.
        """

    def select(
        self,
        prefix: AnySpace = (),
        *,
        datatype: AnyDatatype = "register",
        where: Mapping[str, Any] | None = None,
        after: str | None = None,
        limit: int | None = None,
        newest: bool = False,
        near: Sequence[float] | bytes | None = None,
        metric: str = "cosine",
        resolver: str = "",
        at_least: AnyContext | None = None,
    ) -> Selected:
        """Return the items of all spaces whose labels begin with ``prefix``.

        - ``datatype`` is that of the items.
        - ``where`` filters their values, such as ``{"kind": "trip", "days": {"$gte": 3}}``.
        - ``limit`` is the most items to return: by default all, and with ``near`` 100.
        - ``after`` continues behind a limited result, by its ``after``. With a ``limit`` it then
          returns one page, of at most 1,000 items and about 1 MiB.
        - ``newest`` puts the latest writes first. By default the order is that of space and key.
        - ``near`` asks for the items nearest to a vector, by the ``metric`` ``"cosine"``, ``"dot"``
          or ``"l2"``. An item's own vectors are in the ``metadata`` of its write, under
          ``"vectors"``.
        - ``resolver``, such as ``"merge"``, shows and filters concurrent values in place of the
          resolver of their space.
        - ``at_least`` is a context to wait for first, as in ``read``.

        In a large table of registers that is not packed, a repeated filter tests only the items
        that were written since its last use.

        With ``near``, an item with a list of vectors is ranked by its nearest one. Items without a
        vector of the query's length come last, with a ``score`` of ``None``.

        Raises ``InvalidValue``, ``UnknownName`` or ``LimitExceeded`` for a query that cannot be
        run.

        The first page of a search over at most eight tables loads them like any read. Other
        searches, and ``count``, read packed tables from disk without loading them, so active users
        stay in memory.

        A filter reads packed tables until the page is full. It decodes only the tables that contain
        an ASCII string that it requires, and usually only the matching registers or facts. Without
        a filter, ``newest`` reads only tables that are recent enough for the page, and a ``count``
        of registers or facts only those with expiring entries or deleted facts. ``near`` caches 256
        MiB of vectors, and rereads the rest for each page.

        With the policy ``facts_per_user``, ``select`` and ``export`` list facts user by user rather
        than by id.
        """

    def count(
        self,
        prefix: AnySpace = (),
        *,
        datatype: AnyDatatype = "register",
        where: Mapping[str, Any] | None = None,
    ) -> int:
        """Return the number of items that ``select`` finds without a limit."""

    def spaces(self, *, prefix: AnySpace = (), system: bool = False) -> list[SpaceName]:
        """Return the sorted names of the spaces that hold entries, each a tuple of labels.

        Only spaces whose labels begin with ``prefix`` are listed. ``system`` adds those in which
        crdtmem keeps its own records.
        """

    def undo(
        self, *, author: str, since: Moment, space: AnySpace | None = None, dry_run: bool = False
    ) -> list[Undone]:
        """Undo what an author has written since a moment, in one space or in all.

        ``since`` is a ``datetime`` with its zone, ISO 8601 text, or microseconds since 1970. New
        writes restore what each place held before; the history keeps both. A place that another
        author has written since stays as it is. An event cannot be removed, so an event of the kind
        ``undo`` is published for it.

        A spread space comes with its groups, on whichever shards they lie. A subspace that only has
        the name of a group stays as it is, and the result lists its keys as ``left``.

        Returns an ``Undone`` for each key. With ``dry_run`` nothing is written, and the result says
        what would be. An interrupted call can be repeated, and undoes nothing twice.

        Raises ``HistoryGap``, and undoes nothing, if this replica got changes of the period in a
        snapshot; the hint names members that have them. Raises ``LimitExceeded`` for over a million
        keys, and ``NotCaughtUp`` while the node lacks writes of its peers. If a snapshot or such
        writes arrive in mid-call, ``details["undone"]`` counts the keys that are undone already.

        The call waits up to 5 seconds for missing writes, and makes up to three rounds for writes
        that arrive meanwhile. A file is listed by its id, which begins with its original path: once
        for its record, and again if its content changed. A file is not restored if another file or
        folder now has its path; rename that one and repeat the undo.

        If the period starts before the retained history, the call undoes what it can and logs a
        warning. ``crdtmem undo --json`` lists the affected spaces under ``cut``.
        """

    def move_facts(
        self, space: AnySpace, *, dry_run: bool = False, progress: MoveProgress | None = None
    ) -> MovedFacts:
        """Move the facts of a space to a space for each user, while programs use them.

        It turns the policy ``facts_per_user`` on, which does the same for new facts. Programs still
        name ``space``, and get the same answers: ids, authors, times and the history stay.

        - ``dry_run`` only counts what would be moved.
        - ``progress(moved, total, waiting_for)`` is called after each step, and every second while
          the move waits. ``total`` is ``None`` until the facts are counted, and ``waiting_for``
          names the members that delay the move.

        The call waits for every member of the cluster, without a time-out. It may be cancelled and
        repeated at any time, and run in several regions at once.

        Raises ``ConditionFailed`` if the policy is turned off meanwhile. An API key needs the role
        ``admin`` for all spaces.
        """

    def export(
        self,
        space: AnySpace | None = None,
        *,
        about: str = "",
        history: bool = False,
        words: Iterable[str] = (),
    ) -> SyncFeed[dict[str, Any]]:
        """Yield a dict for each event and live entry of one space or of all, at one context.

        The records are those of ``crdtmem export``. Later writes are left out, and an erasure
        meanwhile raises ``ConditionFailed``. With ``about``, only what was written about this
        person is exported, and an import keeps its times. ``history`` adds the person's overwritten
        versions, and ``words`` the entries that ``mentions`` finds for each of these texts.
        Without ``about``, both raise ``InvalidValue``.
        """

    def close(self) -> None:
        """Close the memory; later calls raise ``Closed``. Closing it again does nothing."""
