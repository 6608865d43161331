"""The plain model: what the product must hold after the steps so far. It uses no code of crdtmem.

Steps follow each other, and the nodes settle between two, so one model stands for all nodes.

Every text that a step writes has a ``Tag``, a word that occurs nowhere else and names the
person whose data the text is. So checks find a text wherever the product has copied it, without
knowing the place.
"""

from __future__ import annotations

import re
from collections import defaultdict
from copy import copy
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

from crdtmem.crdt.facts.user_groups import group_of, groups_of

Space = tuple[str, ...]

TAG = re.compile(r"zq[a-z]+\d{4}")
REMOVED = "(removed)"
"""The value of a write that only removes earlier ones."""

_WITH_SIBLINGS = ("fact", "register", "multi_value")


def tag_prefix(person: str) -> str:
    return f"zq{person or 'nobody'}"


@dataclass
class Tag:
    """The fate of a text; ``origin`` says how it was written, such as ``event``."""

    person: str
    origin: str
    is_erased: bool = False
    is_undone: bool = False


class Place(NamedTuple):
    """A key, or with ``field`` one element, member or entry of it. Facts have their user there."""

    space: Space
    datatype: str
    key: str
    field: Any = None


@dataclass(eq=False)
class Write:
    """One write of a place, and all earlier writes that it has superseded."""

    value: Any
    author: str
    person: str
    at_us: int
    trust: int = 0
    hides: list[Write] = field(default_factory=list)
    was_hidden: bool = False
    is_upcoming: bool = False
    """Whether it is a claim that begins only after the run; all of these have one date."""


@dataclass
class Event:
    dot: str
    value: Any
    kind: str
    key: str
    author: str
    person: str
    at_us: int
    answers: str = ""
    is_undone: bool = False


@dataclass
class Stream:
    """The events that were neither cut nor erased, and the dots that each group has committed."""

    events: list[Event] = field(default_factory=list)
    groups: dict[str, set[str]] = field(default_factory=dict)
    ahead: dict[str, set[str]] = field(default_factory=dict)
    """What Kafka's consumers have committed, until a native consumer of the group commits."""
    rule_version: int = 0
    cut: list[Event] = field(default_factory=list)
    """Consumers may have read these, so an undo takes them back too."""


@dataclass
class Task:
    """A task; ``home`` is a region, and empty once another member has taken the task over."""

    value: str
    kind: str
    author: str
    person: str
    at_us: int
    home: str
    state: str = "waiting"
    number: int = 0
    result: Any = None
    priority: int = 0
    key: str = ""
    is_delayed: bool = False
    """Whether it is due only after the run."""
    was_retried: bool = False


@dataclass
class Budget:
    minted: int = 0
    consumed: int = 0


class Model:
    """The expected state, by feature."""

    def __init__(self) -> None:
        self.tags: dict[str, Tag] = {}
        self.erased: set[str] = set()
        self.places: dict[Place, list[Write]] = {}
        self.judged: dict[Place, list[Write]] = {}
        self.stated: dict[Place, str] = {}
        self.streams: dict[Space, Stream] = defaultdict(Stream)
        self.tasks: dict[Space, dict[str, Task]] = defaultdict(dict)
        self.files: dict[Space, dict[str, str]] = defaultdict(dict)
        self.file_writes: dict[Place, list[Write]] = defaultdict(list)
        self.budgets: dict[Space, Budget] = defaultdict(Budget)
        self.policies: dict[Space, dict[str, Any]] = {}
        self.instructions: dict[Space, list[str]] = defaultdict(list)

    def tag(self, person: str, origin: str) -> str:
        """Return a new tag."""
        word = f"{tag_prefix(person)}{len(self.tags):04}"
        self.tags[word] = Tag(person, origin)
        return word

    def tags_in(self, value: Any) -> dict[str, Tag]:
        """Return the tags in the text of any value."""
        return {word: self.tags[word] for word in TAG.findall(repr(value)) if word in self.tags}

    def policy(self, space: Space) -> dict[str, Any]:
        """Return each field as the space, or the nearest one above it, has chosen it."""
        fields: dict[str, Any] = {"resolver": "edits"}
        for length in range(1, len(space)):
            found = self.policies.get(space[:length], {})
            fields |= found if found.get("below", True) else {}
        return fields | self.policies.get(space, {})

    def choose(self, space: Space, fields: dict[str, Any]) -> None:
        """Note that some fields of a space's policy were set."""
        self.policies[space] = self.policies.get(space, {}) | fields

    # ------------------------------------------------------------------ places

    def write(self, place: Place, write: Write, *, beside: bool = False) -> None:
        """Add a write; unless it is ``beside`` them, it supersedes those of its trust and time."""
        earlier = self.places.setdefault(place, [])
        write.hides = [] if beside else [one for one in earlier if one.trust <= write.trust]
        if write.value != REMOVED:
            write.hides = [one for one in write.hides if one.is_upcoming == write.is_upcoming]
        for hidden in write.hides:
            hidden.was_hidden = True
        earlier.append(write)

    def live(self, place: Place) -> list[Any]:
        """Return the values of a place that nothing has superseded, the oldest first."""
        writes = self.places.get(place, [])
        return [one.value for one in _uncovered(writes) if one.value != REMOVED]

    def fields(self, place: Place) -> dict[Any, list[Any]]:
        """Return the live values of each field of a key."""
        found = {one.field: self.live(one) for one in self.places if one[:3] == place[:3]}
        return {name: values for name, values in found.items() if values}

    def facts(self, space: Space, user: str) -> dict[str, list[str]]:
        """Return the live claims of each fact of a user in a space or its group, by its id."""
        return self.stored_facts(space, user) | self.stored_facts(group_of(space, user), user)

    def stored_facts(self, space: Space, user: str) -> dict[str, list[str]]:
        """Return those of the ``facts`` that lie in the space itself."""
        own = [one for one in self.places if (*one[:2], one.field) == (space, "fact", user)]
        return {one.key: self.live(one) for one in own if self.live(one)}

    def only(self, space: Space) -> Model:
        """Return the model without the places of other spaces, for a call that reads no group."""
        part = copy(self)
        part.places = {place: held for place, held in self.places.items() if place.space == space}
        return part

    def home(self, space: Space, user: str) -> Space:
        """Return the space that gets a user's new facts: the one with more of them."""
        group = group_of(space, user)
        own, grouped = (len(self.stored_facts(name, user)) for name in (space, group))
        facts = [place for place in self.places if place.datatype == "fact" and self.live(place)]
        is_spread = any(place.space == group_of(space, place.field) for place in facts)
        return group if is_spread and grouped >= own else space

    def located(self, place: Place) -> Place:
        """Return a fact's place in its user's group if it lies there, or has lain there last."""
        grouped = place._replace(space=group_of(place.space, place.field))
        return grouped if grouped in self.places and not self.live(place) else place

    def current(self, place: Place) -> list[Any]:
        """Return the live values that have begun, or else the upcoming ones."""
        place = self.located(place)
        upcoming = [one.value for one in self.places.get(place, []) if one.is_upcoming]
        return [value for value in self.live(place) if value not in upcoming] or self.live(place)

    def relate(self, space: Space, user: str, first: str, second: str, write: Write) -> None:
        """Add a verdict, whose relation is the value of ``write``, on the present claims."""
        sides = [
            self.places[self.located(Place(space, "fact", key, user))] for key in (first, second)
        ]
        place = Place(space, "verdict", f"{first} {second}", user)
        self.judged[place] = [writes[-1] for writes in sides]
        self.stated[place] = write.value
        self.write(place, write)

    def verdicts(self, space: Space, user: str) -> tuple[dict[Any, str], dict[Any, str]]:
        """Return the verdicts that must hold, and those that may, by the ids of both facts.

        Once a judged fact has been changed, the order of later undos decides whether one returns.
        A replacement outlasts the deletion and the correction of the newer fact, but not its undo.
        """
        if space == group_of(space[:-1], user):
            held, whole = self.stored_facts(space, user), self.verdicts(space[:-1], user)
            return tuple({ids: said for ids, said in v.items() if ids[0] in held} for v in whole)
        certain, possible = {}, {}
        for place, claims in self.judged.items():
            if (place.space, place.field) != (space, user):
                continue
            pair = tuple(place.key.split())
            shown = [self.live(self.located(Place(space, "fact", key, user))) for key in pair]
            later = self.places[self.located(Place(space, "fact", pair[0], user))]
            was_deleted = any(one.value == REMOVED and claims[0] in one.hides for one in later)
            if was_deleted and self.stated[place] == "replaces" and shown[1] == [claims[1].value]:
                possible[pair[::-1]] = "replaced_by"
            was_corrected = any(one.value != REMOVED and claims[0] in one.hides for one in later)
            if was_corrected and self.stated[place] == "replaces" and shown[1] == [claims[1].value]:
                possible |= {pair: "replaces", pair[::-1]: "replaced_by"}
            if shown != [[claim.value] for claim in claims]:
                continue
            is_untouched = not any(claim.was_hidden for claim in claims)
            stated = self.stated[place]
            both = {pair: stated, pair[::-1]: stated.replace("replaces", "replaced_by")}
            if self.live(place) or not is_untouched:
                possible |= both
            if self.live(place) and is_untouched:
                certain |= both
        return certain, possible

    # ------------------------------------------------------------------ across features

    def erase(self, person: str) -> None:
        """Forget all data of a person. An erased write brings back nothing that it superseded."""
        self.erased.add(person)
        for tag in self.tags.values():
            tag.is_erased |= tag.person == person
        documents = [place for place in self.places if place.datatype == "document"]
        whole = {place for place in documents if person in self._persons_of(place)}
        for place, writes in self.places.items():
            for write in writes:
                if write.person == person or (place in whole and write.value != REMOVED):
                    write.value, write.author = REMOVED, ""
        for stream in self.streams.values():
            for events in (stream.events, stream.cut):
                events[:] = [event for event in events if event.person != person]
        for space, tasks in self.tasks.items():
            self.tasks[space] = {name: one for name, one in tasks.items() if one.person != person}

    def _persons_of(self, place: Place) -> set[str]:
        same_key = [writes for one, writes in self.places.items() if one[:3] == place[:3]]
        return {one.person for writes in same_key for one in writes if one.value != REMOVED}

    def undo(self, author: str, since_us: int, space: Space | None) -> None:
        """Drop an author's writes from all places, but those that another author has superseded.

        A counter that only grows cannot take anything back, unless nobody else has counted. No
        earlier value returns beside a sibling that another author has written since.
        """
        for place, writes in list(self.places.items()):
            if space is not None and place.space not in (space, *groups_of(space)):
                continue
            own = [one for one in writes if one.author == author and one.at_us >= since_us]
            kept = [one for one in writes if one not in own]
            if kept and place.datatype == "g_counter":
                continue
            dropped = [one for one in own if not any(one in other.hides for other in kept)]
            was_empty, before = not self.live(place), _uncovered(writes)
            rest = [one for one in writes if one not in dropped]
            # A value that returns is written anew, so it is later than the siblings that stayed.
            returned = [one for one in _uncovered(rest) if one not in before]
            self.places[place] = [one for one in rest if one not in returned] + returned
            if place.datatype in _WITH_SIBLINGS and _is_written_since(writes, dropped, returned):
                self.places[place].append(Write(REMOVED, "", "", 0, hides=returned))
            for word, tag in self.tags_in([one.value for one in dropped]).items():
                # Two authors may have stated the same sentence, each as a fact of its own.
                alike = [held for at, held in self.places.items() if at[:2] == place[:2]]
                left = chain(*alike) if place.datatype == "fact" else rest
                tag.is_undone = word not in self.tags_in([one.value for one in left])
            if place.datatype == "log" and was_empty and self.live(place):
                # A removed entry returns at the end of its log.
                self.places[place] = self.places.pop(place)


def _uncovered(writes: list[Write]) -> list[Write]:
    return [one for one in writes if not any(one in other.hides for other in writes)]


def _is_written_since(writes: list[Write], dropped: list[Write], returned: list[Write]) -> bool:
    """Return whether a value that stays is later than a dropped write that hid a returning one."""
    hiding = [writes.index(one) for one in dropped if any(old in one.hides for old in returned)]
    staying = [one for one in _uncovered(writes) if one not in dropped and one.value != REMOVED]
    return bool(hiding) and any(writes.index(one) > min(hiding) for one in staying)
