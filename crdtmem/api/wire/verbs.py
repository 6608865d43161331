"""Declares the verbs of the client protocol: their parts, answers, access, routing and HTTP routes.

Clients pack bodies by ``VERBS`` and choose shards by it (``client.routed_calls``), and so does a
node for the requests that it forwards (``node.http.sharded_exchange``). Nodes unpack bodies
(``node.handlers.request``), check API keys (``node.access.rules``) and refuse the spaces of other
shards (``node.handlers.shard_guard``) by it. It also makes the HTTP routes of administration
(``node.http.routes.node``) and the table in ``docs/formats.md``.

A body is an array of its parts. Optional parts stand at the end, and a client leaves them out where
they have their defaults.

To add a verb:

1. Declare it here, with the role and the spaces that an API key needs.
2. Choose its routing: ``Routing.SPACE``, ``Routing.NODE``, or a ``Merge`` of all shards' answers. A
   new ``Merge`` needs a case in ``crdtmem/client/routed_calls.py``.
3. Choose its HTTP route. ``route`` generates one, as for most verbs of administration. ``asked_by``
   names a route that you write in ``crdtmem/node/http/routes/``. ``no_route`` gives the reason for
   having none.
4. Write a method with the verb's name among the handlers in ``crdtmem/node/handlers/``. A joining
   node holds back reads of spaces by itself; add any other verb that needs the cluster's data to
   ``_NEEDS_STATE`` in ``state_gate.py``.
5. If the Python API uses it, declare a method in ``Backend`` (for users) or ``InternalBackend`` of
   ``crdtmem/api/backend.py``. Implement it in ``Memory``, and in
   ``crdtmem/api/wire/verb_reads.py``. Nodes of the previous release refuse a new verb.
6. Add a case to ``tests/node/http/verb_cases.py``, and a rule to ``tests/product_model``; a new
   public method needs such a rule too.
7. If the verb changes something, say in ``tests/client/test_resending.py`` why a client may send it
   twice, or add it to ``NOT_RESENT``.
8. Run ``mypy``, ``pytest tests/client/test_routed_calls.py tests/node/http/routes/test_node.py``
   and ``python -m tests.tools.manual``. They name a missing routing, merge, method, handler or
   route.

Add a new request field at the end of the body, with a default, and add the new field count to the
verb's ``lengths``, so that nodes of the previous release understand requests without it.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from crdtmem.api.wire.values import (
    DATATYPE,
    FLAG,
    LONGEST_WAIT_MS,
    PLAIN,
    SPACE,
    TEXT,
    TEXT_OR_NIL,
    TIMEOUT,
    decode_conflict,
    decode_context,
    decode_log_page,
    decode_reading,
    decode_space,
    encode_context,
    encode_log_page,
    encode_reading,
    number_form,
    require,
    typed_form,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context
from crdtmem.crdt.wire_forms import Form

MOST_NAMES: Final = 100_000
_MOST_KEYS: Final = 1_000_000

KEYS_PER_GET: Final = 10_000
"""The most keys of one ``get``."""


class Access(Enum):
    """What an API key needs to call a verb; ``node.access.rules`` has the check of each."""

    ANY = auto()
    """The role read. The answer tells nothing about a space."""
    PLACE = auto()
    """The role read, and the space and key with which the body begins."""
    SPACE = auto()
    """The role read, and the space with which the body begins."""
    LISTING = auto()
    """The role read. The body begins with a space, or nil for all that the key covers."""
    PREFIX = auto()
    """The role read, and any space below the prefix with which the body begins."""
    INDEX = auto()
    """As ``LISTING``; but only admins may do more than ask for the status or the languages."""
    COMMIT = auto()
    """The role write, and each place that the transaction changes."""
    ADMIN = auto()
    """The role admin."""
    OPERATOR = auto()
    """The role admin, for all spaces."""


class Routing(Enum):
    """The one shard that answers a verb. A verb that all shards answer has a ``Merge`` instead."""

    NODE = auto()
    """The node that the caller has named: the verb is about that node, or about its shard."""
    SPACE = auto()
    """The shard that owns the space with which the body begins."""
    SPACE_OR_NODE = auto()
    """As ``SPACE``; but with nil for the space, the node answers for its own shard alone."""
    TENANT = auto()
    """The shard of the transaction's tenant; a policy also goes to the shards that it governs."""


class Merge(Enum):
    """How the answers of all shards become one; ``client.routed_calls`` has the code of each.

    If the body begins with a space, only the shard that owns the space is asked.
    """

    SPACES = auto()
    """The sorted names of all shards, up to the limit."""
    SELECTION = auto()
    """The page that one cluster would have given: see ``client.routed_select``."""
    COUNT = auto()
    """The sum."""
    CONFLICTS = auto()
    """The items in the order of their spaces, or a page of them."""
    MENTIONS = auto()
    """As ``CONFLICTS``, entries before events; refused if a shard is closed to the caller."""
    WRITTEN_KEYS = auto()
    """All items, without a context: each shard has a history of its own."""
    QUEUES = auto()
    """The rows of all shards, and the sum of their numbers."""
    FEED = auto()
    """One feed of all shards: see ``client.routed_feed``."""
    EXPORT = auto()
    """The records of one shard after the other."""
    CONTEXT = auto()
    """Of each shard's context, the writes of that shard's replicas."""
    MOMENT = auto()
    """As ``CONTEXT``; a dot is looked up at the shard of its replica."""
    WAIT = auto()
    """Each shard that the context names waits for its part."""
    ERASE = auto()
    """Every shard erases under the same id."""
    RECEIPT = auto()
    """One receipt that holds the receipt of each shard."""
    ERASURES = auto()
    """A row for each erasure, which is incomplete while a shard lacks it."""
    DIGEST = auto()
    """A number that changes with that of any shard."""
    API_KEYS = auto()
    """A row for each key, with its latest use at any shard."""
    CREATE_API_KEY = auto()
    """One shard draws the secret, and the others are given it."""
    REVOKE_API_KEY = auto()
    """Every shard that knows the key revokes it."""
    AUDIT = auto()
    """The newest records, each with its shard."""
    LATEST = auto()
    """The reading with the latest write."""
    FIRST_VALUES = auto()
    """For each key, the first value that any shard has."""
    KEYS = auto()
    """The sorted keys of all shards, up to the limit."""


# ------------------------------------------------------------------ forms


def _or_nil(form: Form) -> Form:
    return Form(lambda value: None if value is None else form.decode(value))


def _space_or_all(labels: Any) -> SpaceName | None:
    return None if labels is None else decode_space(labels)


def _joined(numbers: Any) -> Context:
    context = decode_context(numbers)
    require(context is not None, "the context of an answer")
    assert context is not None
    return context


def _dots(dots: Any) -> Any:
    named = type(dots) is tuple and all(type(dot) is str for dot in dots)
    require(dots is None or named, "a list of dots")
    return dots


def _pairs(listed: Any) -> Any:
    fits = type(listed) is tuple and len(listed) <= MOST_NAMES
    fits = fits and all(type(one) is tuple and [*map(type, one)] == [str, str] for one in listed)
    require(fits, "a list of pairs of names")
    return listed


def _names(listed: Any) -> frozenset[str]:
    fits = type(listed) in (list, tuple) and len(listed) <= MOST_NAMES
    require(fits and all(type(one) is str for one in listed), "a list of names")
    return frozenset(listed)


def _addresses(named: Any) -> Any:
    fits = type(named) is tuple and len(named) <= 8
    require(fits and all(type(one) is str and len(one) <= 261 for one in named), "addresses")
    return named


def _encode_history(history: Any) -> Any:
    # Imported with the first history, so that programs which only read and write start faster.
    from crdtmem.api.wire.queries import encode_history

    return encode_history(history)


def _decode_history(body: Any) -> Any:
    from crdtmem.api.wire.queries import decode_history

    return decode_history(body)


def _encode_events(page: Any) -> Any:
    from crdtmem.api.wire.streams import encode_events

    return encode_events(page)


def _decode_events(body: Any) -> Any:
    from crdtmem.api.wire.streams import decode_events

    return decode_events(body)


def _decode_mention(row: Any) -> Any:
    from crdtmem.api.wire.queries import decode_mention

    return decode_mention(row)


def _decode_key(row: Any) -> Any:
    require(type(row) is tuple and len(row) == 3 and type(row[1]) is str, "a key with its space")
    return decode_space(row[0]), row[1], DATATYPE.decode(row[2])


def _decode_fact(row: Any) -> Any:
    from crdtmem.api.wire.queries import decode_fact

    return decode_fact(row)


NAMES: Final = Form(_names)
SPACE_OR_ALL: Final = Form(_space_or_all)
NUMBER: Final = number_form("a count, limit or time")
NUMBER_OR_NIL: Final = _or_nil(NUMBER)
CONTEXT: Final = Form(decode_context, encode_context)
AWAITED: Final = Form(decode_context, encode_context)
"""A context, or nil, that the node has to join before it answers."""
_PAGE: Final = number_form("the limit of a page", 1, 1_000)
_LIMIT_OR_NIL: Final = _or_nil(number_form("the limit of keys", 1))
PATH: Final = typed_form("a path", str)
DOTS: Final = Form(_dots)
ADDRESSES: Final = Form(_addresses)
LIFETIME: Final = number_form("a lifetime in milliseconds", 1_000, LONGEST_WAIT_MS)
REPLICA: Final = number_form("a replica id", 1, (1 << 64) - 1)
REPLICA_OR_NIL: Final = _or_nil(REPLICA)
SPENT: Final = _or_nil(number_form("an amount"))
JOINED: Final = Form(_joined, encode_context)
"""The context of an answer."""
READING: Final = Form(decode_reading, encode_reading)


# ------------------------------------------------------------------ declarations


class Arg(NamedTuple):
    """One argument in the body of a request.

    ``about`` describes it in the HTTP API, where an argument with a ``default`` is optional.
    """

    name: str
    form: Form = PLAIN
    default: Any = ...
    about: str = ""


class Verb:
    """The definition of one request type of the client protocol.

    - ``routing``: the one shard that answers, or the merge of all shards' answers.
    - ``own_spaces``: the merge for crdtmem's own spaces, of which every shard has a part. Without
      one, the node that the caller has named answers for them.
    - ``answer``: a description of the answer, for the manual.
    - ``form``: the encoding of the answer, or of each item if the answer is streamed in parts.
    - ``lengths``: the allowed numbers of arguments, if some are optional.
    - ``whole``: the handler and the callers convert the whole body themselves, not by argument.
    - ``context_at``: the position of the context in the final message of a streamed answer.

    A verb has exactly one of these three, which say how HTTP offers it:

    - ``route``: the method and the path below ``/v1`` of a generated route, whose summary is
      ``about``.
    - ``asked_by``: the name of a route that is written by hand, and asks the verb.
    - ``no_route``: the reason why the HTTP API does without the verb.
    """

    __slots__ = (
        "_decoders", "_defaults", "_encoders", "about", "access", "answer", "asked_by", "awaits",
        "context_at", "form", "lengths", "name", "names_space", "no_route", "own_spaces", "parts",
        "route", "routing", "timeout_at", "whole",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        access: Access,
        routing: Routing | Merge,
        *parts: Arg,
        answer: str,
        form: Form = PLAIN,
        lengths: tuple[int, ...] = (),
        whole: bool = False,
        context_at: int | None = None,
        own_spaces: Merge | None = None,
        route: str = "",
        about: str = "",
        asked_by: str = "",
        no_route: str = "",
    ) -> None:
        self.name, self.access, self.parts, self.answer = name, access, parts, answer
        self.form, self.whole, self.route, self.about = form, whole, route, about
        self.routing, self.own_spaces = routing, own_spaces
        self.asked_by, self.no_route = asked_by, no_route
        self.lengths = lengths or (len(parts),)
        self.context_at = context_at
        forms = [part.form for part in parts]
        # Whether the body begins with a space, or with nil for all.
        self.names_space = bool(forms) and forms[0] in (SPACE, SPACE_OR_ALL)
        self.awaits = tuple([at for at, one in enumerate(forms) if one is AWAITED])
        self.timeout_at = forms.index(TIMEOUT) if TIMEOUT in forms else None
        self._decoders = [one.decode for one in forms]
        self._encoders = [(at, one.encode) for at, one in enumerate(forms) if one.encode]
        self._defaults = tuple([part.default for part in parts])

    def pack(self, *values: Any) -> tuple[Any, ...]:
        """Return the body of a request, as short as its values allow."""
        if self.whole:
            return values
        for length in self.lengths:
            if values[length:] == self._defaults[length:]:
                break
        body = list(values[:length])
        for at, encode in self._encoders:
            if at < length and body[at] is not None:
                body[at] = encode(body[at])
        return tuple(body)

    def unpack(self, body: Any) -> tuple[Any, ...]:
        """Return the values of all parts. Raises ``MalformedFrame``."""
        if type(body) is not tuple or len(body) not in self.lengths:
            require(False, f"the body of {self.name}")
        values = [decode(value) for decode, value in zip(self._decoders, body, strict=False)]
        return (*values, *self._defaults[len(body) :])


_SPACE: Final = Arg("space", SPACE)
_ALL: Final = Arg("space", SPACE_OR_ALL)
_KEY: Final = Arg("key", TEXT)
_PLACE: Final = (_SPACE, Arg("datatype", DATATYPE), _KEY)
_AT_LEAST: Final = Arg("at_least", AWAITED)
_AS_OF: Final = Arg("as_of", AWAITED, None)
_TIMEOUT: Final = Arg("timeout_ms", TIMEOUT, 10_000, "The longest wait for other nodes.")
_REPLICA: Final = Arg("replica", REPLICA)
_OPTIONS: Final = Arg("further_options")
"""A map at the end of a body, from the names of options to their values."""


def _named(names: str) -> list[Arg]:
    """Return parts of bodies that are decoded as a whole."""
    return [Arg(name) for name in names.split()]


_SELECTION: Final = _named("prefix datatype where after limit newest near metric resolver")
_FACTS: Final = _SPACE, *_named("scopes where after limit ended")
_QUESTION: Final = _SPACE, *_named("question scopes where count least weights")
_CONSOLE: Final = "only the console needs it"

_DECLARED: Final = (
    Verb("commit", Access.COMMIT, Routing.TENANT, Arg("options"), Arg("transaction"),
         Arg("traceparent"), lengths=(2, 3), whole=True, answer="outcome", asked_by="transact"),
    Verb("read", Access.PLACE, Routing.SPACE, *_PLACE, _AT_LEAST, _TIMEOUT, _AS_OF, lengths=(5, 6),
         form=READING, answer="reading", own_spaces=Merge.LATEST, asked_by="read_register"),
    Verb("member", Access.PLACE, Routing.SPACE, *_PLACE, Arg("member"), _AT_LEAST, _AS_OF, _TIMEOUT,
         form=READING, answer="reading of that member or element", asked_by="read_map"),
    Verb("updates", Access.SPACE, Routing.SPACE, _SPACE, _KEY, Arg("after", CONTEXT), _AT_LEAST,
         _TIMEOUT, form=READING,
         answer="reading of the updates since `after`; its value is the number of all",
         no_route="a document's siblings are its updates"),
    Verb("log", Access.SPACE, Routing.SPACE, _SPACE, _KEY, Arg("last"), Arg("before"), _AT_LEAST,
         _AS_OF, _TIMEOUT, form=Form(decode_log_page, encode_log_page),
         answer="[reading of the last entries, cursor of older ones or nil]", asked_by="read_log"),
    Verb("events", Access.SPACE, Routing.SPACE, _SPACE, Arg("stream", TEXT), Arg("after", CONTEXT),
         Arg("last", NUMBER_OR_NIL), Arg("limit", _PAGE),
         _TIMEOUT, Arg("key", TEXT, ""), Arg("order", TEXT, "arrival"), lengths=(6, 8),
         form=Form(_decode_events, _encode_events),
         answer="[[[replica, sequence, `data`], …], cursor, whether all came, whether some lack]",
         asked_by="read_events"),
    Verb("bucket_events", Access.SPACE, Routing.SPACE, _SPACE, Arg("stream", TEXT),
         Arg("after", CONTEXT), Arg("limit", _PAGE), _TIMEOUT,
         Arg("key", TEXT), Arg("order", TEXT),
         Arg("buckets", typed_form("a list of buckets", tuple)),
         form=Form(_decode_events, _encode_events), answer="as `events`, of these buckets",
         no_route="only consumer groups in Python need it"),
    Verb("member_ids", Access.SPACE, Routing.SPACE, _SPACE,
         answer="[replica id, …] of the members that hold the space",
         no_route="only the pruning of LangGraph's threads needs it"),
    Verb("catch_up", Access.SPACE, Routing.SPACE, _SPACE, _TIMEOUT,
         answer="[[name, …] of the members whose present writes the node may lack, context]",
         no_route="only the resumption of LangGraph's interrupts needs it"),
    Verb("thread", Access.SPACE, Routing.SPACE, _SPACE, Arg("checkpoint", TEXT),
         answer="[[context before, digest of erasures, reading of the leaves, that of the graph's "
         "or nil, [greatest id], [id, record, persons, pending writes or nil, a map of pieces] or "
         "nil], context] of a LangGraph thread", no_route="it only saves a client round trips"),
    Verb("is_upgraded", Access.ANY, Routing.SPACE, _SPACE,
         answer="whether the cluster has completed its upgrade to 0.8.0, which is always true",
         no_route="only clients in Python need it"),
    Verb("founding", Access.ANY, Routing.SPACE, _SPACE,
         answer="[replica id of the cluster's founder, the time of the founding, the node's date], "
         "or nil before the founding", no_route="only outbound bridges need it"),
    Verb("time", Access.ANY, Routing.SPACE_OR_NODE, _ALL,
         answer="[the time by which the node dates writes, the time by which it deletes]",
         no_route="over HTTP, the node's own clock is used"),
    Verb("streams_with_key", Access.SPACE, Routing.SPACE, _SPACE, _KEY,
         answer="[stream, …] that may have events with this key",
         no_route="only audits need it"),
    Verb("stream_attributes", Access.SPACE, Routing.SPACE, _SPACE, _KEY, Arg("names", NAMES),
         Arg("all", FLAG),
         answer="[a map of the named attributes, the names of forks, rules by kind]; the last two "
         "are empty without `all`", no_route="only the routes of Durable Streams need it"),
    Verb("get", Access.SPACE, Routing.SPACE, _SPACE, Arg("keys"), _AT_LEAST, _TIMEOUT,
         lengths=(2, 4), whole=True, answer="[value or nil, …] of registers",
         own_spaces=Merge.FIRST_VALUES, no_route="POST /v1/reads tells the same values"),
    Verb("keys", Access.SPACE, Routing.SPACE, _SPACE, Arg("datatype", DATATYPE),
         Arg("after", TEXT, ""), Arg("limit", _LIMIT_OR_NIL, None), Arg("prefix", TEXT, ""),
         Arg("reverse", FLAG, False), lengths=(2, 4, 6),
         answer="events [key, …], then their number", own_spaces=Merge.KEYS, asked_by="list_keys"),
    Verb("spaces", Access.ANY, Merge.SPACES, Arg("selection"), Arg("limit"), Arg("most"),
         lengths=(0, 1, 2, 3), whole=True,
         answer="[space, …]; the selection is a list of names, the space after which a page "
         "begins, or, before a nil, a prefix, of whose spaces `most` or nil for all are listed",
         asked_by="list_spaces"),
    Verb("select", Access.PREFIX, Merge.SELECTION, *_SELECTION, whole=True,
         answer="[[[space, key, reading, score or nil], …], cursor or nil, context]",
         asked_by="select_items"),
    Verb("count", Access.PREFIX, Merge.COUNT, *_SELECTION, whole=True, answer="[number, context]",
         asked_by="count_items"),
    Verb("tasks", Access.SPACE, Routing.SPACE, _SPACE, Arg("state", TEXT), Arg("after", TEXT),
         Arg("limit", _PAGE),
         answer="[[[[key, task], …], the next page's `after` or nil], context]",
         asked_by="tasks_list"),
    Verb("task_counts", Access.SPACE, Routing.SPACE, _SPACE,
         answer="[a map: tasks per state, `delayed` and `oldest_ms`; context]",
         asked_by="tasks_counts"),
    Verb("task_home", Access.SPACE, Routing.SPACE, _SPACE,
         answer="[the oldest member, context]",
         asked_by="tasks_change"),
    Verb("await_task", Access.SPACE, Routing.SPACE, _SPACE, _KEY, _TIMEOUT,
         answer="[[the task once it has ended or the request once it is answered, the task that "
         "it was granted or nil], context]", asked_by="tasks_claim"),
    Verb("usage", Access.SPACE, Routing.SPACE, _SPACE,
         answer="a map: keys and entries, each with its quota",
         route="GET spaces/{space}/usage", about="Show what a space holds, and its quotas."),
    Verb("contents", Access.SPACE, Routing.SPACE, _SPACE,
         answer="a map: the number of keys of each datatype", no_route=_CONSOLE),
    Verb("queues", Access.LISTING, Merge.QUEUES, _ALL,
         answer="[[[space, counts with `workers`], …] of the task queues that need attention most, "
         "the number of all queues]", no_route=_CONSOLE),
    Verb("activity", Access.LISTING, Routing.SPACE_OR_NODE, _ALL, Arg("before", NUMBER),
         Arg("until_us", NUMBER),
         answer="a map: `rows` of what authors did, `older` with the next page's arguments or nil, "
         "`omitted` and `gap_us`; the first page has 0 for both", no_route=_CONSOLE),
    Verb("conflicts", Access.LISTING, Merge.CONFLICTS, _ALL, Arg("after", PLAIN, None),
         Arg("limit", _PAGE, None), lengths=(1, 3),
         form=Form(decode_conflict),
         answer="events [conflict, …], then their number, or the position of the next page",
         asked_by="list_conflicts"),
    Verb("mentions", Access.LISTING, Merge.MENTIONS, _ALL, Arg("about", TEXT), Arg("author", TEXT),
         Arg("words", TEXT), Arg("since_us", NUMBER), Arg("sources", NAMES),
         Arg("with_events", FLAG, True), Arg("newest", NUMBER, 0), lengths=(6, 7, 8),
         form=Form(_decode_mention),
         answer="events [mention, …], then their number", asked_by="find_mentions"),
    Verb("history", Access.PLACE, Routing.SPACE, *_PLACE, Arg("after", TEXT_OR_NIL),
         Arg("limit", NUMBER), form=Form(_decode_history, _encode_history), answer="history",
         asked_by="history_register"),
    Verb("written_keys", Access.LISTING, Merge.WRITTEN_KEYS, _ALL, Arg("author", TEXT),
         Arg("since_us", NUMBER), Arg("after", JOINED),
         Arg("limit", number_form("the limit of keys", 1, _MOST_KEYS)), form=Form(_decode_key),
         answer="events [[space, key, datatype], …], then the context up to which they are "
         "complete, or nil if only a feed can tell", no_route="the change feed tells the same"),
    Verb("moment", Access.ANY, Merge.MOMENT, Arg("at_us", NUMBER_OR_NIL),
         Arg("region", TEXT_OR_NIL), Arg("dot", TEXT_OR_NIL), form=JOINED, answer="context",
         asked_by="find_moment"),
    Verb("context", Access.ANY, Merge.CONTEXT, form=JOINED, answer="context",
         asked_by="read_context"),
    Verb("erasures_digest", Access.ANY, Merge.DIGEST,
         answer="a number that changes with each erasure", no_route="only views need it"),
    Verb("wait", Access.ANY, Merge.WAIT, Arg("context", AWAITED), _TIMEOUT, form=JOINED,
         answer="context", asked_by="read_context"),
    Verb("subscribe", Access.LISTING, Merge.FEED, _ALL,
         Arg("limit", number_form("the limit of a feed", 1, 100_000)), Arg("after", CONTEXT),
         Arg("prolonged", FLAG, False), Arg("redacted", FLAG, False), Arg("map_version", NUMBER, 0),
         Arg("groups", FLAG, False), lengths=(3, 4, 5, 6, 7),
         answer="events: parts of a feed; refused if the shard was split after that version, or "
         "if other shards have `groups` of the space",
         asked_by="changes"),
    Verb("export", Access.LISTING, Merge.EXPORT, _ALL, Arg("about", TEXT, ""),
         Arg("history", FLAG, False), Arg("words", NAMES, ()), lengths=(1, 3, 4),
         answer="events [record, …], then their number", asked_by="export"),
    Verb("facts", Access.SPACE, Routing.SPACE, *_FACTS, whole=True, form=Form(_decode_fact),
         answer="events [fact, …], then the position of the next page", asked_by="facts_list"),
    Verb("count_facts", Access.SPACE, Routing.SPACE, *_FACTS, whole=True,
         answer="the number of all facts that match", asked_by="facts_count"),
    Verb("fact_scopes", Access.SPACE, Routing.SPACE, _SPACE,
         Arg("most", number_form("the limit of scopes", 1, _MOST_KEYS)),
         answer="[[scope, value, facts, first time, last time], …]",
         no_route="only the routes of mem0 need it"),
    Verb("recall", Access.SPACE, Routing.SPACE, *_QUESTION, _AT_LEAST, _AS_OF, _TIMEOUT,
         _OPTIONS, lengths=(10, 11), whole=True, context_at=3,
         answer="events [hit, …], then [context of the index, facts behind, model, context, "
         "a map from hits to the facts that they replace by a verdict, a map with `guessed`, "
         "`degraded`, `filtered` and `trusted`]", asked_by="facts_recall"),
    Verb("turn", Access.SPACE, Routing.SPACE, _SPACE, Arg("step"), Arg("commit"),
         answer="[[whether the message is new, the turn's first context, prompt or nil, whether "
         "the earlier prompt holds, whether the user has holds, whether the step's assumptions "
         "hold or nil], "
         "outcome or nil, context]; `commit` is nil or the body of that "
         "verb, and needs its rights", no_route="it only saves a client round trips"),
    Verb("briefing", Access.SPACE, Routing.SPACE, _SPACE, Arg("request"), context_at=1,
         answer="events [packed fact, …], then [[erasures' digest, the numbers of turns to learn, "
         "of earlier turns, of known and of ended facts, whether no other fact holds, whether the "
         "claim is alone], context]", no_route="it only saves a learner round trips"),
    Verb("review", Access.SPACE, Routing.SPACE, _SPACE, Arg("request"), context_at=1,
         answer="events [packed fact, …], then [[erasures' digest, the numbers of close and of "
         "requested facts, the ids that are gone, whether a shown memory is gone or on hold], "
         "context]",
         no_route="it only saves a learner round trips"),
    Verb("team_survey", Access.SPACE, Routing.SPACE, _SPACE, Arg("question", TEXT), context_at=1,
         answer="[[standing rules, related topics, other topics, the number of further rules, "
         "resolver, degraded, a map from silent regions to milliseconds, "
         "a number that changes with the agents' records], context]; a topic is "
         "[id, version, excerpt]", asked_by="findings_prompt"),
    Verb("team_records", Access.SPACE, Routing.SPACE, _SPACE, Arg("agents", Form(_pairs)),
         answer="events [[author, agent, agreed, disagreed], …] of these pairs of author and "
         "agent, or without any of the longest records", asked_by="findings_records"),
    Verb("index", Access.INDEX, Routing.SPACE_OR_NODE, _ALL, Arg("action", TEXT),
         answer="events [done, total], then reports; the action is `status`, `verify`, `repair` or "
         "`rebuild`; with `languages`, a `space` and a `model` for each sampled space whose "
         "language the model does not know", asked_by="indexes"),
    Verb("status", Access.ADMIN, Routing.NODE,
         Arg("brief", FLAG, False, "Leave out the digests of spaces, and all but 100 quotas."),
         lengths=(0, 1), answer="a map",
         route="GET status", about="Show the state of the node."),
    Verb("health", Access.ANY, Routing.NODE, answer="a map",
         route="GET health", about="Show readiness and alarms of the node."),
    Verb("members", Access.ADMIN, Routing.NODE, answer="a list of maps",
         route="GET members", about="List the members, this node first."),
    Verb("member_changes", Access.ADMIN, Routing.NODE, answer="events: lists of membership changes",
         asked_by="member_changes"),
    Verb("peers", Access.ADMIN, Routing.NODE, answer="a list of maps",
         route="GET peers", about="List the connections to other nodes."),
    Verb("links", Access.ADMIN, Routing.NODE, answer="a list of maps",
         route="GET links", about="Try the link to each member, and name what is wrong with it."),
    Verb("regions", Access.OPERATOR, Routing.NODE,
         Arg("name", TEXT, "", "A region; by default all in which no member is alive."),
         answer="a map with a report for each of the `regions`", route="GET admin/regions",
         about="Count the tasks, rights, erasures and history that depend on a region."),
    Verb("keyring", Access.OPERATOR, Routing.NODE, answer="a map",
         route="GET admin/keyring", about="List the keys of the ring by id."),
    Verb("rescue_list", Access.OPERATOR, Routing.NODE,
         answer="events [quarantined write, …], then their number", asked_by="lost_writes"),
    Verb("backup", Access.OPERATOR, Routing.NODE,
         Arg("path", PATH, about="An absolute path on the node's machine."),
         answer="events [done, total], then a map with path and size",
         route="POST admin/backup", about="Copy the store."),
    Verb("verify", Access.OPERATOR, Routing.NODE,
         Arg("deep", FLAG, False, "Also derive the state from the store, and compare it."),
         answer="events [done, total], then a map with the problems found",
         route="POST admin/verify", about="Verify the store."),
    Verb("checkpoint", Access.OPERATOR, Routing.NODE, answer="a map",
         route="POST admin/checkpoint", about="Write a checkpoint."),
    Verb("rescue", Access.OPERATOR, Routing.NODE,
         Arg("dots", DOTS, None, "The dots of the writes; by default all that are lost."),
         Arg("discard", FLAG, False, "Give the writes up instead."), lengths=(1, 2),
         answer="a map: written, already written, failed",
         route="POST admin/rescue", about="Write quarantined writes again."),
    Verb("move_facts", Access.OPERATOR, Routing.SPACE,
         Arg("space", SPACE, about="The space of the facts."),
         Arg("dry_run", FLAG, False, "Only count what would be moved."),
         answer="events [moved, total or nil, members that delay it], then a map of counts",
         route="POST admin/move-facts", about="Move facts to a space for each user."),
    Verb("stranded", Access.OPERATOR, Routing.NODE,
         answer="a map: the sum, and a row per budget and holder",
         route="GET admin/stranded", about="List the stranded rights of budgets."),
    Verb("reclaim", Access.OPERATOR, Routing.NODE,
         Arg("spent", SPENT, about="How many of them were spent; null counts all as spent."),
         Arg("space", SPACE_OR_ALL, None, "Only those of this space."),
         Arg("key", TEXT, "", "Only those of this key."),
         Arg("replica", REPLICA_OR_NIL, None, "Only those that this former member held."), _TIMEOUT,
         answer="a map: returned, spent, and a row per budget and holder",
         route="POST admin/reclaim", about="Take stranded rights of budgets back."),
    Verb("evict", Access.OPERATOR, Routing.NODE, _REPLICA,
         Arg("forced", FLAG, False, "It never returns: skip its vote, drop what only it holds."),
         Arg("whole_region", FLAG, False, "Evict all members of its region, if none is alive."),
         lengths=(2, 3), answer="true: the eviction is proposed",
         route="POST admin/evict", about="Propose to evict a member."),
    Verb("exclude", Access.OPERATOR, Routing.NODE, _REPLICA, _TIMEOUT,
         Arg("forced", FLAG, False, "Give up what only it holds."), lengths=(2, 3),
         answer="the key ring, and the id of the fresh key",
         route="POST admin/exclude", about="Exclude a member, and exchange all keys."),
    Verb("leave", Access.OPERATOR, Routing.NODE,
         Arg("forced", FLAG, False, "Leave even if only this node holds some data."),
         _TIMEOUT, answer="a map with the replicas that hold its data",
         route="POST admin/leave", about="Stop the node once others have its changes."),
    Verb("retire", Access.OPERATOR, Routing.NODE,
         Arg("forced", FLAG, False, "Give up history and quarantined writes held only here."),
         _TIMEOUT, answer="a map with its `heir`, and the state of its `eviction`",
         route="POST admin/retire", about="Take the node out of the cluster for good."),
    Verb("rejoin", Access.OPERATOR, Routing.NODE, answer="true",
         route="POST admin/rejoin", about="Join the other side of a divided cluster."),
    Verb("stop", Access.OPERATOR, Routing.NODE, answer="true",
         route="POST admin/stop", about="Stop the node."),
    Verb("invite", Access.OPERATOR, Routing.NODE,
         Arg("addresses", ADDRESSES, (), "Other addresses of this node, as HOST:PORT."),
         Arg("valid_ms", LIFETIME, 3_600_000, "How long the invitation is valid."),
         answer="a map; its `line` is for `crdtmem join`",
         route="POST admin/invite", about="Invite a machine to join the cluster."),
    Verb("rotate", Access.OPERATOR, Routing.NODE, Arg("action", TEXT), Arg("key"), _TIMEOUT,
         answer="the key ring, and the id of the key; the action is `install` (a key or nil), "
         "`use`, `remove`, `remove_compromised`, `revoke` (a key's id) or `exchange` (nil)",
         asked_by="install_key"),
    Verb("shards", Access.ANY, Routing.NODE, Arg("known", NUMBER),
         answer="the map of shards; nil without shards, or unless it is newer than `known`",
         no_route="only the router of a client needs it"),
    Verb("hand_over", Access.OPERATOR, Routing.NODE, Arg("map"), Arg("shard", NUMBER),
         Arg("heir", TEXT), Arg("copy", TEXT, ""), Arg("offset", NUMBER, 0), lengths=(3, 5),
         answer="events: [id of the copy, offset, size], and the bytes of a store for a new shard "
         "from that offset on; then the size. The offset is 0 unless the node still has `copy`",
         no_route="only the first node of a new shard needs it"),
    Verb("release", Access.OPERATOR, Routing.NODE, Arg("map_version", NUMBER),
         answer="nil; the shard drops the tenants that its split has given away",
         no_route="only `crdtmem shards split` needs it"),
    Verb("shard_records", Access.OPERATOR, Routing.NODE, Arg("shard", NUMBER), Arg("digests"),
         answer="a map: `buckets` as [number, digest, [[kind, name, time, value], …]], of the 64 "
         "whose digest differs, and whether there are `more`. It has the erasures, revocations, "
         "API keys and policies that `shard` may store; all for -1",
         no_route="only the nodes of other shards and `crdtmem doctor` need it"),
    Verb("load", Access.OPERATOR, Routing.NODE,
         answer="[[time_us, changes written here and received per second, lag_us, memory], …]",
         no_route=_CONSOLE),
    Verb("api_keys", Access.OPERATOR, Merge.API_KEYS, Arg("used", FLAG, False), lengths=(0, 1),
         answer="a list of maps, with `used_us` if that is asked for", asked_by="api_keys"),
    Verb("create_api_key", Access.OPERATOR, Merge.CREATE_API_KEY, Arg("key"),
         Arg("secret", TEXT, ""), lengths=(1, 2),
         answer="a map; its `key` is the secret, which further shards are given",
         asked_by="create_api_key"),
    Verb("revoke_api_key", Access.OPERATOR, Merge.REVOKE_API_KEY, Arg("id", TEXT),
         Arg("descendants", FLAG, False), lengths=(1, 2),
         answer="a map; `descendants` has the keys that were created with it",
         asked_by="revoke_api_key"),
    Verb("erase", Access.OPERATOR, Merge.ERASE, Arg("subject", TEXT), Arg("reason", TEXT),
         Arg("requested_by", TEXT), Arg("places"), Arg("derived", FLAG), Arg("replace", NAMES),
         Arg("id", TEXT, ""), Arg("sources", NAMES, ()), Arg("places_elsewhere", FLAG, False),
         Arg("keep_doubtful", FLAG, False), lengths=(6, 7, 8, 9, 10),
         answer="the id of the erasure, which the caller gives to all attempts and shards",
         asked_by="erase"),
    Verb("check_erasure", Access.OPERATOR, Routing.NODE, Arg("subject", TEXT),
         answer="nil if the subject is known here, or else the similar ids that have data",
         no_route="only the router of a client needs it"),
    Verb("erasure_sources", Access.OPERATOR, Routing.NODE, Arg("subject", TEXT), Arg("places"),
         Arg("sources", NAMES),
         answer="events [dot or id of a fact, …] of all that `derived` erases here; their number",
         no_route="only the router of a client needs it"),
    Verb("receipt", Access.OPERATOR, Merge.RECEIPT, Arg("id", TEXT), Arg("subject", TEXT),
         answer="a map: what the members signed", asked_by="receipt"),
    Verb("erasures", Access.OPERATOR, Merge.ERASURES,
         answer="a list of maps, the newest erasure first", asked_by="erasures"),
    Verb("audit", Access.OPERATOR, Merge.AUDIT, Arg("limit", NUMBER), Arg("action", TEXT, ""),
         lengths=(1, 2), answer="a list of maps, the newest record first", asked_by="audit"),
    Verb("record", Access.OPERATOR, Routing.NODE, Arg("action", TEXT), Arg("details", TEXT),
         Arg("result", TEXT),
         answer="nil; the audit log notes a change that `crdtmem console` has made",
         no_route=_CONSOLE),
)  # fmt: skip

VERBS: Final[Mapping[str, Verb]] = {verb.name: verb for verb in _DECLARED}
"""The verbs by name."""

NOT_RESENT: Final = frozenset({
    "create_api_key", "invite", "leave", "reclaim", "rejoin", "rescue", "retire", "rotate", "stop",
})  # fmt: skip
"""The verbs that a client does not send again after a lost connection.

They have no operation id, and a second one would do more, or concern another node.
"""
