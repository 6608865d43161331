"""``Space``: a namespace that returns the handles of its keys.

The space of a session commits each write; the space of a transaction adds it as a step.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Never

from crdtmem.api.backend import CommitSteps, InternalBackend
from crdtmem.api.handles import (
    BoundedCounter,
    Counter,
    Document,
    FactParts,
    Flag,
    Handle,
    Log,
    Map,
    Register,
    Set,
    Write,
)
from crdtmem.api.listing import keys_by_datatype
from crdtmem.api.places import code_of
from crdtmem.api.policies import find_policy, policy_write
from crdtmem.api.transaction_calls import TransactionCalls
from crdtmem.api.value_keys import value_keys
from crdtmem.api.value_update import ValueUpdate
from crdtmem.common.html_tables import Results
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.transaction import check_space

if TYPE_CHECKING:
    from crdtmem.api.blob import Blob
    from crdtmem.api.facts.facts import Facts
    from crdtmem.api.facts.spread import SpreadFacts
    from crdtmem.api.files.files import Files
    from crdtmem.api.streams.stream import Stream
    from crdtmem.api.tasks.tasks import Tasks


_HANDLES: Final[dict[str, type[Handle[Any]]]] = {
    "register": Register,
    "multi_value": Register,
    "flag": Flag,
    "flag_disable_wins": Flag,
    "g_counter": Counter,
    "counter": Counter,
    "bounded_counter": BoundedCounter,
    "set": Set,
    "set_remove_wins": Set,
    "map": Map,
    "log": Log,
    "document": Document,
    "fact": FactParts,
    "stream": Handle,
}


class Space[R]:
    """A namespace of keys with a policy of its own; ``memory.space(*labels)`` returns one.

    Each datatype has a method that returns the *handle* of a key, without reading or writing
    anything. The datatype is part of the address, so a counter and a set may share a key. ``put``,
    ``get``, ``update`` and ``delete`` work on registers.

    ```python
    notes = memory.space("team", "notes")
    await notes.put("city", "Rome")
    await notes.counter("visits").increment()
    await notes.set("tags").add("travel")
    print(await notes.get("city"), await notes.keys("counter"))
    ```

    ``R`` in the signatures is the result of a write. In the space of a memory or a session, a write
    gives a ``Committed`` once it is durable. In the space of a transaction it only adds a step.

    A value is ``None``, a bool, an integer of up to 64 bits, a float, text, bytes, a list, or a
    dict with text keys. A write raises ``InvalidValue`` for anything else, ``LimitExceeded`` for a
    value that is too large, and ``QuotaExceeded`` above a quota of the space's policy.
    """

    name: SpaceName
    """The labels of the space."""

    __slots__ = (
        "_about", "_author", "_backend", "_calls", "_commit", "_in_transaction", "_put",
        "_put_many", "_trust", "_write", "name",
    )  # fmt: skip

    def __init__(
        self,
        backend: InternalBackend,
        name: Iterable[str],
        write: Write[R],
        put: Callable[[SpaceName, str, Any], R],
        *,
        in_transaction: bool = False,
        put_many: Callable[[SpaceName, Mapping[str, Any]], R] | None = None,
        calls: TransactionCalls | None = None,
        trust: int = 0,
        author: str = "",
        commit: CommitSteps | None = None,
        about: Sequence[str] = (),
    ) -> None:
        self._about = about
        self._backend = backend
        self._commit = commit
        self._calls = calls
        self._trust = trust
        self._author = author
        self._in_transaction = in_transaction
        self.name = check_space(name, backend.limits)
        self._write = write
        self._put = put
        self._put_many = put_many

    def __repr__(self) -> str:
        return f"<space {space_text(self.name)}>"

    if not TYPE_CHECKING:

        def __getitem__(self, item: str) -> Any:
            """Refuse ``[…]``, ``in`` and iteration, because these cannot await a node."""
            raise TypeError("a space is read with get(key) and keys(), and written with put(…)")

    @property
    def facts(self) -> Facts:
        """The facts that agents remember in this space; ``facts.of(user=…)`` selects a user's."""
        # Imported here, so that programs without facts start faster.
        from crdtmem.api.facts.user_facts import UserFacts

        return self._facts(UserFacts)

    def _facts(self, kind: type[Facts] | None = None) -> Facts:
        """Return the facts of exactly this space, for code that has already found its place."""
        from crdtmem.api.facts.facts import Facts
        from crdtmem.api.facts.instructions import Instructions

        write: Any = self._write
        instructions = Instructions(self)
        if self._calls is not None:
            self._calls.register(instructions, "write")
        return (kind or Facts)(
            self._backend,
            self.name,
            write,
            instructions,
            in_transaction=self._in_transaction,
            calls=self._calls,
            trust=self._trust,
            author=self._author,
            commit=self._commit,
        )

    @property
    def spread_facts(self) -> SpreadFacts:
        """Facts whose users are divided among spaces below this one, and so among shards."""
        from crdtmem.api.facts.spread import SpreadFacts

        return SpreadFacts(self._facts())

    @property
    def files(self) -> Files:
        """The files of this space: texts that merge by lines, and binary files."""
        from crdtmem.api.files.files import Files

        return Files(self._backend, self.name, self._commit, trust=self._trust, about=self._about)

    def handle(self, datatype: str, key: str) -> Handle[R]:
        """Return the handle of a key whose datatype is given by name, such as ``"counter"``.

        Raises ``UnknownName`` if there is no such datatype.
        """
        code = code_of(datatype)
        if _HANDLES[datatype] is Document:
            return self.document(key)
        return _HANDLES[datatype](self._backend, self.name, key, self._write, code)

    def _typed_handle[H: Handle[Any]](self, cls: type[H], datatype: str, key: str) -> H:
        return cls(self._backend, self.name, key, self._write, DATATYPES[datatype].code)

    def register(self, key: str) -> Register[R]:
        """Return a register: one value, of which the policy picks one after concurrent writes."""
        return self._typed_handle(Register, "register", key)

    def multi_value(self, key: str) -> Register[R]:
        """Return a register that is always read as the list of its concurrent values."""
        return self._typed_handle(Register, "multi_value", key)

    def flag(self, key: str, *, disable_wins: bool = False) -> Flag[R]:
        """Return a flag: a boolean that is off until it is enabled.

        Of concurrent writes ``enable`` wins, or ``disable`` with ``disable_wins``. The two are
        different datatypes, so always pass the same argument for a key.
        """
        name = "flag_disable_wins" if disable_wins else "flag"
        return self._typed_handle(Flag, name, key)

    def counter(self, key: str, *, grow_only: bool = False) -> Counter[R]:
        """Return a counter. With ``grow_only`` it is another datatype, which only counts up."""
        return self._typed_handle(Counter, "g_counter" if grow_only else "counter", key)

    def bounded_counter(self, key: str) -> BoundedCounter[R]:
        """Return a bounded counter: a budget that all regions together cannot overspend."""
        return self._typed_handle(BoundedCounter, "bounded_counter", key)

    def set(self, key: str, *misplaced: Never, remove_wins: bool = False) -> Set[R]:
        """Return a set. To write a value under a key, call ``put``.

        Of concurrent writes of an element ``add`` wins, or ``remove`` with ``remove_wins``. The two
        are different datatypes, so always pass the same argument for a key.
        """
        if misplaced:
            raise InvalidValue(
                f"set() returns the set {key!r:.60}, and takes no value",
                hint="put(key, value) writes a value",
            )
        return self._typed_handle(Set, "set_remove_wins" if remove_wins else "set", key)

    def map(self, key: str) -> Map[R]:
        """Return a map, whose members merge one by one at any depth."""
        return self._typed_handle(Map, "map", key)

    def log(self, key: str) -> Log[R]:
        """Return a log: a list that keeps all appended entries, in one order on all replicas."""
        return self._typed_handle(Log, "log", key)

    def stream(self, name: str) -> Stream[R]:
        """Return a stream of events, which consumers read from a cursor on."""
        from crdtmem.api.streams.stream import Stream

        return Stream(self._backend, self.name, name, self._write, self._commit)

    @property
    def tasks(self) -> Tasks[R]:
        """The task queue of this space: each task is held by one worker at a time."""
        from crdtmem.api.tasks.tasks import Tasks

        if self._calls is not None:
            self._calls.any = True
        return Tasks(
            self._backend,
            self.name,
            self._write,
            author=self._author,
            in_transaction=self._in_transaction,
            calls=self._calls,
        )

    async def audit(self, key: str) -> list[dict[str, Any]]:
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
        from crdtmem.api.streams.audit import audit

        return await audit(self._backend, self.name, key)

    def document(self, key: str) -> Document[R]:
        """Return a collaborative document (pycrdt, Yjs), whose concurrent edits merge."""
        calls, code = self._calls, DATATYPES["document"].code
        if calls is None or calls.own_id is None:
            return self._typed_handle(Document, "document", key)

        def name_of(items: bytes) -> str:
            return calls.repeatable_name(pack((self.name, handle.key, self._author, items)))

        handle = Document(self._backend, self.name, key, self._write, code, name_of)
        return handle

    def blob(self, key: str) -> Blob:
        """Return a blob: up to 256 MiB of bytes, written and read as a whole.

        Raises ``InvalidValue`` in a transaction, because a blob takes several transactions of its
        own.
        """
        from crdtmem.api.blob import Blob

        if self._commit is None:
            raise InvalidValue(
                "a blob takes transactions of its own",
                hint="write it with the space of a memory or session, before this transaction",
            )
        return Blob(self._backend, self.name, key, self._commit)

    def put(self, key: str, value: Any, *, ttl_ms: int | None = None) -> R:
        """Set a register: short for ``register(key).set(value)``.

        With ``ttl_ms`` the value expires after so many milliseconds.
        """
        if ttl_ms is not None:
            return self.register(key).set(value, ttl_ms=ttl_ms)
        return self._put(self.name, key, value)

    def put_many(self, values: Mapping[str, Any]) -> R:
        """Set several registers, by key, in one transaction."""
        if self._put_many is None:
            raise UnknownName(
                "this space was made without put_many", hint="use one of a session or transaction"
            )
        if not isinstance(values, Mapping):
            raise InvalidValue(
                f"the values must be a dict, not a {type(values).__name__}",
                hint="pass a dict of keys and values",
            )
        return self._put_many(self.name, values)

    def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        default: Any = None,
        *,
        ttl_ms: int | None = None,
        attempts: int = 100,
    ) -> Awaitable[Any]:
        """Replace the value of a register by what ``function`` returns for it, and return that.

        ```python
        profiles = memory.space("profiles")
        await profiles.update("ada", lambda old: {**old, "city": "Rome"}, default={})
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
        return self._update(key, function, default, ttl_ms, attempts)._run()

    def _update(
        self,
        key: str,
        function: Callable[[Any], Any],
        default: Any,
        ttl_ms: int | None,
        attempts: int,
    ) -> ValueUpdate:
        if self._commit is None or self._in_transaction:
            raise InvalidValue(
                "update takes transactions of its own",
                hint="in a transaction, read the register, and pass base or expect to its set",
            )
        return ValueUpdate(self.register(key), self._commit, function, default, ttl_ms, attempts)

    def delete(self, key: str) -> R:
        """Delete a register: short for ``register(key).delete()``."""
        return self.register(key).delete()

    async def get(
        self,
        key: str,
        default: Any = None,
        *,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10_000,
    ) -> Any:
        """Return the value of a register, or ``default`` if it holds none.

        With the context ``at_least``, the read first waits until this replica has received it, and
        raises ``NotCovered`` after ``timeout_ms``.
        """
        # Not every backend is a ``MemoryBase``.
        peek = getattr(self._backend, "_peek", None)
        if peek is not None and at_least is None and type(key) is str and key:
            return peek(self.name, key, default)
        reading = await self.register(key).read(at_least=at_least, timeout_ms=timeout_ms)
        return reading.value if reading.exists else default

    async def get_many(
        self, keys: Sequence[str], *, at_least: AnyContext | None = None, timeout_ms: int = 10_000
    ) -> list[Any]:
        """Return the values of registers in the order of ``keys``, ``None`` for an empty one.

        This is much faster than one ``get`` each. ``at_least`` and ``timeout_ms`` are those of
        ``get``.
        """
        return await self._backend.get_many(
            self.name, keys, at_least=at_least, timeout_ms=timeout_ms
        )

    async def keys(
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
        return await value_keys(
            self._backend,
            self.name,
            datatype,
            prefix=prefix,
            after=after,
            limit=limit,
            reverse=reverse,
        )

    async def all_keys(
        self, *, prefix: str = "", after: str = "", limit: int | None = None, reverse: bool = False
    ) -> dict[str, list[str]]:
        """Return the keys of all datatypes, each with the names of the datatypes that use it.

        The order and the arguments are those of ``keys``. The list has all that is stored, and so
        also the keys of files.
        """
        return await keys_by_datatype(
            self._backend, self.name, prefix=prefix, after=after, limit=limit, reverse=reverse
        )

    async def conflicts(self) -> list[Conflict]:
        """Return the places of this space, and of its groups, that hold concurrent values now."""
        return Results(await self._backend.conflicts(self.name))

    async def settle(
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
        from crdtmem.api.value_settler import ValueSettler

        if self._commit is None or self._in_transaction:
            raise InvalidValue(
                "settle takes transactions of its own",
                hint="call it on the space of a memory or session",
            )
        settler = ValueSettler(self._backend, self.name, self._trust, rule, self._commit, prefix)
        return await (settler.keep_settling() if follow else settler.settle_present())

    async def policy(self, *, at_least: AnyContext | None = None) -> Policy:
        """Return the policy that applies: each setting as chosen here or above, else its default.

        ``at_least`` is a context to wait for first, as in ``get``.
        """
        return (await find_policy(self._backend, self.name, at_least=at_least))[0]

    def set_policy(self, policy: Policy) -> R:
        """Change the settings that ``policy`` names, in every region; the others stay.

        To turn a setting off, name it: ``Policy(quota_keys=None)``. The spaces below inherit what
        they have not chosen, unless ``below`` is false. ``replace(space.policy(), ...)`` names what
        it changes, and an unchanged result of ``policy()`` brings that policy back. ``Policy()``
        withdraws all that the space has chosen. Raises ``UnknownName`` for an unknown resolver,
        ``InvalidValue`` for a schema that merges cannot follow, and ``ConditionFailed`` for any
        schema while a member of the cluster runs an older version.
        """
        if not isinstance(policy, Policy):
            raise InvalidValue(
                f"a policy must be a Policy, not a {type(policy).__name__}",
                hint="pass a Policy(resolver=…)",
            )
        return self._write(policy_write(self.name, policy))
