"""Declares the verbs of the client protocol: their parts, their answers, and who may call them.

Everything else follows from ``VERBS``: clients pack bodies by it, nodes unpack them
(``node.handlers.request``) and check API keys (``node.access.rules``), and it makes the HTTP routes
of administration (``node.http.routes.node``) and the table in ``docs/formats.md``. A new verb takes
a declaration here, a method of its name among the handlers, and one in ``VerbReads``.

A body is an array of its parts. Parts that came with a later version stand at the end, and a client
leaves them out where they have their defaults: so older nodes understand it, and it them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from crdtmem.api.wire.values import (
    decode_conflict,
    decode_context,
    decode_log_page,
    decode_reading,
    decode_space,
    encode_context,
    encode_log_page,
    encode_reading,
    require,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.version_vector import Context

_MOST_NAMES: Final = 100_000
_MOST_KEYS: Final = 1_000_000
_LONGEST_WAIT_MS: Final = 24 * 3_600_000


class Access(Enum):
    """What an API key needs to call a verb; ``node.access.rules`` has the check of each."""

    ANY = auto()
    """The role read. The body names no space."""
    PLACE = auto()
    """The role read, and the space and key with which the body begins."""
    SPACE = auto()
    """The role read, and the space with which the body begins."""
    LISTING = auto()
    """The role read. The body begins with a space, or nil for all that the key covers."""
    PREFIX = auto()
    """The role read, and any space below the prefix with which the body begins."""
    INDEX = auto()
    """As ``LISTING``; but only admins may do more than ask for the status."""
    COMMIT = auto()
    """The role write, and each place that the transaction changes."""
    ADMIN = auto()
    """The role admin."""
    OPERATOR = auto()
    """The role admin, for all spaces."""


NAMING_A_SPACE: Final = (Access.PLACE, Access.SPACE, Access.LISTING, Access.INDEX)
"""The verbs with such an access have a space, or nil for all, at the beginning of their bodies."""


class Form(NamedTuple):
    """The form of a value on the wire: ``decode`` checks it, and raises ``MalformedFrame``."""

    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any] | None = None


# ------------------------------------------------------------------ forms


def _itself(value: Any) -> Any:
    return value


def _type_checked_form(what: str, *kinds: type) -> Form:
    """Return a ``Form`` whose decoder only checks that a value has one of the types ``kinds``."""

    def decode(value: Any) -> Any:
        if type(value) not in kinds:
            require(False, what)
        return value

    return Form(decode)


def _number(what: str, least: int, most: int) -> Form:
    def decode(value: Any) -> int:
        if type(value) is not int or not least <= value <= most:
            require(False, what)
        return int(value)

    return Form(decode)


def _datatype(code: Any) -> int:
    require(type(code) is int and code in DATATYPES_BY_CODE, "a datatype's code")
    return int(code)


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


def _names(listed: Any) -> frozenset[str]:
    fits = type(listed) in (list, tuple) and len(listed) <= _MOST_NAMES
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
    return decode_space(row[0]), row[1], _datatype(row[2])


def _decode_fact(row: Any) -> Any:
    from crdtmem.api.wire.queries import decode_fact

    return decode_fact(row)


PLAIN: Final = Form(_itself)
NAMES: Final = Form(_names)
SPACE: Final = Form(decode_space)
SPACE_OR_ALL: Final = Form(_space_or_all)
DATATYPE: Final = Form(_datatype)
TEXT: Final = _type_checked_form("a text", str)
TEXT_OR_NIL: Final = _type_checked_form("a text", str, type(None))
FLAG: Final = _type_checked_form("a flag", bool)
NUMBER: Final = _type_checked_form("a number", int)
NUMBER_OR_NIL: Final = _type_checked_form("a number", int, type(None))
CONTEXT: Final = Form(decode_context, encode_context)
AWAITED: Final = Form(decode_context, encode_context)
"""A context, or nil, that the node has to join before it answers."""
TIMEOUT: Final = _number("a timeout in milliseconds", 0, _LONGEST_WAIT_MS)
"""How long the node may wait for that, or for other nodes."""
PATH: Final = _type_checked_form("a path", str)
DOTS: Final = Form(_dots)
ADDRESSES: Final = Form(_addresses)
LIFETIME: Final = _number("a lifetime in milliseconds", 1_000, _LONGEST_WAIT_MS)
REPLICA: Final = _number("a replica id", 1, (1 << 64) - 1)
REPLICA_OR_NIL: Final = Form(lambda one: None if one is None else REPLICA.decode(one))
SPENT: Final = _type_checked_form("an amount", int, type(None))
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

    - ``answer``: a description of the answer, for the manual.
    - ``form``: the encoding of the answer, or of each item if the answer is streamed in parts.
    - ``lengths``: the allowed numbers of arguments, if some are optional.
    - ``whole``: the handler and the callers convert the whole body themselves, not by argument.
    - ``route``: the method and the path below ``/v1`` of the HTTP route generated for the verb.
    - ``about``: the summary of that route.
    - ``context_at``: the position of the context in the final message of a streamed answer.
    """

    __slots__ = (
        "_decoders", "_defaults", "_encoders", "about", "access", "answer", "awaits", "context_at",
        "form", "lengths", "name", "parts", "route", "timeout_at", "whole",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        access: Access,
        *parts: Arg,
        answer: str,
        form: Form = PLAIN,
        lengths: tuple[int, ...] = (),
        whole: bool = False,
        route: str = "",
        about: str = "",
        context_at: int | None = None,
    ) -> None:
        self.name, self.access, self.parts, self.answer = name, access, parts, answer
        self.form, self.whole, self.route, self.about = form, whole, route, about
        self.lengths = lengths or (len(parts),)
        self.context_at = context_at
        forms = [part.form for part in parts]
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


def _named(names: str) -> list[Arg]:
    """Return parts of bodies that are decoded as a whole."""
    return [Arg(name) for name in names.split()]


_SELECTION: Final = _named("prefix datatype where after limit newest near metric resolver")
_FACTS: Final = _named("space scopes where after limit ended")
_QUESTION: Final = _named("space question scopes where count least weights")

_DECLARED: Final = (
    Verb("commit", Access.COMMIT, Arg("options"), Arg("transaction"), Arg("traceparent"),
         lengths=(2, 3), whole=True, answer="outcome"),
    Verb("read", Access.PLACE, *_PLACE, _AT_LEAST, _TIMEOUT, _AS_OF, lengths=(5, 6),
         form=READING, answer="reading"),
    Verb("member", Access.PLACE, *_PLACE, Arg("member"), _AT_LEAST, _AS_OF, _TIMEOUT,
         form=READING, answer="reading of that member or element"),
    Verb("updates", Access.SPACE, _SPACE, _KEY, Arg("after", CONTEXT), _AT_LEAST, _TIMEOUT,
         form=READING,
         answer="reading of the updates since `after`; its value is the number of all"),
    Verb("log", Access.SPACE, _SPACE, _KEY, Arg("last"), Arg("before"), _AT_LEAST, _AS_OF,
         _TIMEOUT, form=Form(decode_log_page, encode_log_page),
         answer="[reading of the last entries, cursor of older ones or nil]"),
    Verb("events", Access.SPACE, _SPACE, Arg("stream", TEXT), Arg("after", CONTEXT),
         Arg("last", NUMBER_OR_NIL), Arg("limit", _number("the limit of a page", 1, 1_000)),
         _TIMEOUT, Arg("key", TEXT, ""), Arg("order", TEXT, "arrival"), lengths=(6, 8),
         form=Form(_decode_events, _encode_events),
         answer="[[[replica, sequence, `data`], …], cursor, whether all came, whether some lack]"),
    Verb("bucket_events", Access.SPACE, _SPACE, Arg("stream", TEXT), Arg("after", CONTEXT),
         Arg("limit", _number("the limit of a page", 1, 1_000)), _TIMEOUT, Arg("key", TEXT),
         Arg("order", TEXT), Arg("buckets", _type_checked_form("a list of buckets", tuple)),
         form=Form(_decode_events, _encode_events), answer="as `events`, of these buckets"),
    Verb("streams_with_key", Access.SPACE, _SPACE, _KEY,
         answer="[stream, …] that may have events with this key"),
    Verb("get", Access.SPACE, _SPACE, Arg("keys"), _AT_LEAST, _TIMEOUT, lengths=(2, 4),
         whole=True, answer="[value or nil, …] of registers"),
    Verb("keys", Access.SPACE, _SPACE, Arg("datatype", DATATYPE), Arg("after", TEXT, ""),
         Arg("limit", NUMBER_OR_NIL, None), Arg("prefix", TEXT, ""),
         Arg("reverse", FLAG, False), lengths=(2, 4, 6),
         answer="events [key, …], then their number"),
    Verb("spaces", Access.ANY, Arg("selection"), Arg("limit"), Arg("nil"), lengths=(0, 1, 2, 3),
         whole=True,
         answer="[space, …]; the selection is a list of names, the space after which a page "
         "begins, or, with two nils, a prefix"),
    Verb("select", Access.PREFIX, *_SELECTION, whole=True,
         answer="[[[space, key, reading, score or nil], …], cursor or nil, context]"),
    Verb("count", Access.PREFIX, *_SELECTION, whole=True, answer="[number, context]"),
    Verb("tasks", Access.SPACE, _SPACE, Arg("state", TEXT), Arg("after", TEXT),
         Arg("limit", _number("the limit of a page", 1, 1_000)),
         answer="[[[[key, task], …], the next page's `after` or nil], context]"),
    Verb("task_counts", Access.SPACE, _SPACE,
         answer="[a map: tasks per state, `delayed` and `oldest_ms`; context]"),
    Verb("task_home", Access.SPACE, _SPACE,
         answer="[the oldest member, context]; refused unless all members have `task-scheduling`"),
    Verb("await_task", Access.SPACE, _SPACE, _KEY, _TIMEOUT,
         answer="[[the task once it has ended or the request once it is answered, the task that "
         "it was granted or nil], context]"),
    Verb("usage", Access.SPACE, _SPACE, answer="a map: keys and entries, each with its quota",
         route="GET spaces/{space}/usage", about="Show what a space holds, and its quotas."),
    Verb("contents", Access.SPACE, _SPACE, answer="a map: the number of keys of each datatype"),
    Verb("queues", Access.LISTING, _ALL,
         answer="[[[space, counts], …] of the task queues that need attention most, the number "
         "of all queues]"),
    Verb("activity", Access.LISTING, _ALL, Arg("before", NUMBER), Arg("until_us", NUMBER),
         answer="a map: `rows` of what authors did, `older` with the next page's arguments or nil, "
         "`omitted` and `gap_us`; the first page has 0 for both"),
    Verb("conflicts", Access.LISTING, _ALL, Arg("after", PLAIN, None),
         Arg("limit", _number("the limit of a page", 1, 1_000), None), lengths=(1, 3),
         form=Form(decode_conflict),
         answer="events [conflict, …], then their number, or the position of the next page"),
    Verb("mentions", Access.LISTING, _ALL, Arg("about", TEXT), Arg("author", TEXT),
         Arg("words", TEXT), Arg("since_us", NUMBER), Arg("sources", NAMES),
         form=Form(_decode_mention),
         answer="events [mention, …], then their number"),
    Verb("history", Access.PLACE, *_PLACE, Arg("after", TEXT_OR_NIL), Arg("limit", NUMBER),
         form=Form(_decode_history, _encode_history), answer="history"),
    Verb("written_keys", Access.LISTING, _ALL, Arg("author", TEXT), Arg("since_us", NUMBER),
         Arg("after", JOINED), Arg("limit", _number("the limit of keys", 1, _MOST_KEYS)),
         form=Form(_decode_key),
         answer="events [[space, key, datatype], …], then the context up to which they are "
         "complete, or nil if only a feed can tell"),
    Verb("moment", Access.ANY, Arg("at_us", NUMBER_OR_NIL), Arg("region", TEXT_OR_NIL),
         Arg("dot", TEXT_OR_NIL), form=JOINED, answer="context"),
    Verb("context", Access.ANY, form=JOINED, answer="context"),
    Verb("erasures_digest", Access.ANY, answer="a number that changes with each erasure"),
    Verb("wait", Access.ANY, Arg("context", AWAITED), _TIMEOUT, form=JOINED, answer="context"),
    Verb("subscribe", Access.LISTING, _ALL,
         Arg("limit", _number("the limit of a feed", 1, 100_000)), Arg("after", CONTEXT),
         Arg("prolonged", FLAG, False), Arg("redacted", FLAG, False),
         Arg("map_version", NUMBER, 0), lengths=(3, 4, 5, 6),
         answer="events: parts of a feed; refused if the shard was split after that version"),
    Verb("export", Access.LISTING, _ALL, Arg("about", TEXT, ""), Arg("history", FLAG, False),
         lengths=(1, 3), answer="events [record, …], then their number"),
    Verb("facts", Access.SPACE, *_FACTS, whole=True, form=Form(_decode_fact),
         answer="events [fact, …], then the position of the next page"),
    Verb("count_facts", Access.SPACE, *_FACTS, whole=True,
         answer="the number of all facts that match"),
    Verb("recall", Access.SPACE, *_QUESTION, _AT_LEAST, _AS_OF, _TIMEOUT, whole=True,
         context_at=3,
         answer="events [hit, …], then [context of the index, facts behind, model, context, "
         "a map from hits to the facts that they replace by a verdict, a map with `guessed`, "
         "`degraded`, `filtered` and `trusted`]"),
    Verb("index", Access.INDEX, _ALL, Arg("action", TEXT),
         answer="events [done, total], then reports; the action is `status`, `verify`, `repair` or "
         "`rebuild`"),
    Verb("status", Access.ADMIN,
         Arg("brief", FLAG, False, "Leave out the digests of spaces, and all but 100 quotas."),
         lengths=(0, 1), answer="a map",
         route="GET status", about="Show the state of the node."),
    Verb("health", Access.ANY, answer="a map",
         route="GET health", about="Show readiness and alarms of the node."),
    Verb("members", Access.ADMIN, answer="a list of maps",
         route="GET members", about="List the members, this node first."),
    Verb("member_changes", Access.ADMIN, answer="events: lists of membership changes"),
    Verb("peers", Access.ADMIN, answer="a list of maps",
         route="GET peers", about="List the connections to other nodes."),
    Verb("links", Access.ADMIN, answer="a list of maps",
         route="GET links", about="Try the link to each member, and name what is wrong with it."),
    Verb("keyring", Access.OPERATOR, answer="a map",
         route="GET admin/keyring", about="List the keys of the ring by id."),
    Verb("rescue_list", Access.OPERATOR, answer="events [quarantined write, …], then their number"),
    Verb("backup", Access.OPERATOR,
         Arg("path", PATH, about="An absolute path on the node's machine."),
         answer="events [done, total], then a map with path and size",
         route="POST admin/backup", about="Copy the store."),
    Verb("verify", Access.OPERATOR,
         Arg("deep", FLAG, False, "Also derive the state from the store, and compare it."),
         answer="events [done, total], then a map with the problems found",
         route="POST admin/verify", about="Verify the store."),
    Verb("checkpoint", Access.OPERATOR, answer="a map",
         route="POST admin/checkpoint", about="Write a checkpoint."),
    Verb("rescue", Access.OPERATOR,
         Arg("dots", DOTS, None, "The dots of the writes; by default all that are lost."),
         answer="a map: written, already written, failed",
         route="POST admin/rescue", about="Write quarantined writes again."),
    Verb("move_facts", Access.OPERATOR, Arg("space", SPACE, about="The space of the facts."),
         Arg("dry_run", FLAG, False, "Only count what would be moved."),
         answer="events [moved, total or nil, members that delay it], then a map of counts",
         route="POST admin/move-facts", about="Move facts to a space for each user."),
    Verb("stranded", Access.OPERATOR, answer="a map: the sum, and a row per budget and holder",
         route="GET admin/stranded", about="List the stranded rights of budgets."),
    Verb("reclaim", Access.OPERATOR,
         Arg("spent", SPENT, about="How many of them were spent; null counts all as spent."),
         Arg("space", SPACE_OR_ALL, None, "Only those of this space."),
         Arg("key", TEXT, "", "Only those of this key."),
         Arg("replica", REPLICA_OR_NIL, None, "Only those that this former member held."),
         _TIMEOUT, answer="a map: returned, spent, and a row per budget and holder",
         route="POST admin/reclaim", about="Take stranded rights of budgets back."),
    Verb("evict", Access.OPERATOR, _REPLICA,
         Arg("forced", FLAG, False, "Do not count it in majorities: it never comes back."),
         answer="true: the eviction is proposed",
         route="POST admin/evict", about="Propose to evict a member."),
    Verb("exclude", Access.OPERATOR, _REPLICA, _TIMEOUT,
         answer="the key ring, and the id of the fresh key",
         route="POST admin/exclude", about="Exclude a member, and exchange all keys."),
    Verb("leave", Access.OPERATOR,
         Arg("forced", FLAG, False, "Leave even if other members lack changes of this node."),
         _TIMEOUT, answer="a map with the replicas that hold its data",
         route="POST admin/leave", about="Leave the cluster for good."),
    Verb("rejoin", Access.OPERATOR, answer="true",
         route="POST admin/rejoin", about="Join the other side of a divided cluster."),
    Verb("stop", Access.OPERATOR, answer="true",
         route="POST admin/stop", about="Stop the node."),
    Verb("invite", Access.OPERATOR,
         Arg("addresses", ADDRESSES, (), "Other addresses of this node, as HOST:PORT."),
         Arg("valid_ms", LIFETIME, 3_600_000, "How long the invitation is valid."),
         answer="a map; its `line` is for `crdtmem join`",
         route="POST admin/invite", about="Invite a machine to join the cluster."),
    Verb("rotate", Access.OPERATOR, Arg("action", TEXT), Arg("key"), _TIMEOUT,
         answer="the key ring, and the id of the key; the action is `install` (a key or nil), "
         "`use`, `remove`, `remove_compromised`, `revoke` (a key's id) or `exchange` (nil)"),
    Verb("shards", Access.ANY, Arg("known", NUMBER),
         answer="the map of shards; nil without shards, or unless it is newer than `known`"),
    Verb("hand_over", Access.OPERATOR, Arg("map"), Arg("shard", NUMBER), Arg("heir", TEXT),
         Arg("copy", TEXT, ""), Arg("offset", NUMBER, 0), lengths=(3, 5),
         answer="events: [id of the copy, offset, size], and the bytes of a store for a new shard "
         "from that offset on; then the size. The offset is 0 unless the node still has `copy`"),
    Verb("release", Access.OPERATOR, Arg("map_version", NUMBER),
         answer="nil; the shard drops the tenants that its split has given away"),
    Verb("load", Access.OPERATOR,
         answer="[[time_us, changes written here and received per second, lag_us, memory], …]"),
    Verb("api_keys", Access.OPERATOR, Arg("used", FLAG, False), lengths=(0, 1),
         answer="a list of maps, with `used_us` if that is asked for"),
    Verb("create_api_key", Access.OPERATOR, Arg("key"), Arg("secret", TEXT, ""), lengths=(1, 2),
         answer="a map; its `key` is the secret, which further shards are given"),
    Verb("revoke_api_key", Access.OPERATOR, Arg("id", TEXT), Arg("descendants", FLAG, False),
         lengths=(1, 2),
         answer="a map; `descendants` has the keys that were created with it"),
    Verb("erase", Access.OPERATOR, Arg("subject", TEXT), Arg("reason", TEXT),
         Arg("requested_by", TEXT), Arg("places"), Arg("derived", FLAG),
         Arg("replace", NAMES), Arg("id", TEXT, ""), lengths=(6, 7),
         answer="the id of the erasure, which is the same on all shards"),
    Verb("receipt", Access.OPERATOR, Arg("id", TEXT), Arg("subject", TEXT),
         answer="a map: what the members signed"),
    Verb("erasures", Access.OPERATOR, answer="a list of maps, the newest erasure first"),
    Verb("audit", Access.OPERATOR, Arg("limit", NUMBER), Arg("action", TEXT, ""), lengths=(1, 2),
         answer="a list of maps, the newest record first"),
    Verb("record", Access.OPERATOR, Arg("action", TEXT), Arg("details", TEXT), Arg("result", TEXT),
         answer="nil; the audit log notes a change that `crdtmem console` has made"),
)  # fmt: skip

VERBS: Final[Mapping[str, Verb]] = {verb.name: verb for verb in _DECLARED}
"""The verbs by name."""
