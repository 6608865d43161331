"""Makes the users, facts and questions of the suite ``tenants``, and a store that holds them.

``facts.add`` would take most of an hour for ten million facts. So ``fill`` appends to the store's
log the batches that these calls would have written, with a transaction for each fact. A node then
replays that log like any other, and writes its own checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from itertools import product
from random import Random
from typing import Final

from crdtmem import Policy, SyncMemory
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.batch import BatchHeader, ReplicaTable, encode_batch
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.facts.fact_ids import fact_id, normalised
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.store import open_store
from crdtmem.store.base import LogRecord

SPACE: Final = ("app",)
FACTS_PER_USER: Final = 100

_VERBS: Final = (
    "Likes,Dislikes,Bought,Returned,Asked about,Wants,Recommends,Repaired,Lost,Borrowed,Sold,"
    "Ordered,Complained about,Compared,Rented,Photographed"
)
_THINGS: Final = (
    "a red bicycle,an espresso machine,a grand piano,a camping tent,a laser printer,a wool coat,"
    "a sailing boat,a chess computer,a garden hose,a baby stroller,a road atlas,an electric guitar,"
    "a sewing machine,a film camera,a kitchen table,a mountain cabin,a fishing rod,a smart watch,"
    "a yoga mat,a leather sofa,a snow shovel,a telescope,an aquarium,a cargo trailer,a rice cooker"
)
_CITIES: Final = (
    "Rome,Oslo,Lisbon,Nairobi,Osaka,Quito,Toronto,Hanoi,Krakow,Tunis,Perth,Lima,Riga,Accra,Porto,"
    "Denver,Mumbai,Vienna,Bogota,Seoul"
)
_OCCASIONS: Final = (
    "a business trip,the summer holidays,a family wedding,a long weekend,the winter sales,"
    "a trade fair,a move,a school reunion,the marathon,a music festival,an internship,a stopover"
)
_USERS_PER_SYNC: Final = 200


@cache
def all_texts() -> list[str]:
    """Return the 96,000 sentences, of 64 characters on average, from which facts are drawn."""
    parts = product(*(words.split(",") for words in (_VERBS, _THINGS, _CITIES, _OCCASIONS)))
    return [f"{verb} {thing} in {city} during {when}." for verb, thing, city, when in parts]


def user_name(number: int) -> str:
    """Return the name of a user."""
    return f"user-{number:06}"


def text_numbers(user: int) -> list[int]:
    """Return the facts of a user, as positions in ``all_texts``."""
    return Random(user).sample(range(len(all_texts())), FACTS_PER_USER)


def id_of(user: str, number: int) -> str:
    """Return the id that ``facts.add`` gives to a user's fact with a text of ``all_texts``."""
    return fact_id({"user": user}, "text", _normalised(number))


@cache
def _normalised(number: int) -> str:
    return normalised(all_texts()[number])


def question(user: int, turn: int) -> tuple[str, str]:
    """Return a question of a user, and the fact that answers it; each turn asks about another."""
    text = all_texts()[text_numbers(user)[turn % FACTS_PER_USER]]
    what, _, when = text.removesuffix(".").partition(" during ")
    return f"During {when}, who {what[0].lower()}{what[1:]}?", text


def fill(url: str, users: int, progress: Callable[[int], None] = lambda _: None) -> None:
    """Create a store whose space keeps facts per user, and append all users' facts to its log."""
    with SyncMemory.open(url) as memory:
        memory.space(*SPACE).set_policy(Policy(facts_per_user=True))
    with closing(open_store(url)) as store:
        ((replica, last),) = store.heads().items()
        (tip,) = store.read_history(replica, last, limit_bytes=1)
        for user, record in enumerate(_batches(tip, users), 1):
            store.append([record], arrived_at_us=now_us())
            if user % _USERS_PER_SYNC == 0 or user == users:
                store.sync()
                progress(user)


def _batches(tip: LogRecord, users: int) -> Iterator[LogRecord]:
    """Yield a batch for each user; the first one follows ``tip``."""
    texts = all_texts()
    for user in range(users):
        name, began_us = user_name(user), now_us()
        transactions = []
        for step, number in enumerate(text_numbers(user)):
            claim = {"created_at_us": began_us + step, "text": texts[number], "user": name}
            key = id_of(name, number)
            segment = 0, FactType.code, (key,), (CLAIM,), (claim,), None, None
            transactions.append(pack((step, step, {"s": (name,)}, (segment,))))
        first = tip.last_sequence + 1
        header = BatchHeader(tip.replica, first, FACTS_PER_USER, tip.digest, "local", {})
        spaces, table = [user_space(SPACE, name)], ReplicaTable(tip.replica)
        data = encode_batch(header, table, spaces, (began_us, began_us), transactions)
        tip = LogRecord.of(tip.replica, first, header.last, data)
        yield tip
