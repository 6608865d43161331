"""One step of a run: what it has drawn, and the two ways in which its rule calls the product.

``read`` makes a call through every door, and compares the answers. ``write`` makes it through the
door that the step has drawn, and waits until all nodes have the write. A step that has drawn an API
key first makes sure that every door refuses a call which the key does not allow, and ends there.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from crdtmem.api.wire.verbs import VERBS, Routing
from crdtmem.common.wall_clock import now_us
from crdtmem.errors import CrdtmemError
from tests.product_model.answers import differences, types_in
from tests.product_model.calls import MEMORY, Call, NotOffered, Refusal, links_of, plain
from tests.product_model.doors.base import Answer, Door, parts_of
from tests.product_model.doors.python import Embedded, Socket
from tests.product_model.model import Place, Write
from tests.product_model.product import Product
from tests.product_model.stories import PERSONS

AUTHORS = ("ada", "bob")
SHOP = ("shop",)
SPACES = (SHOP, SHOP, SHOP, SHOP, (*SHOP, "eu"), ("lab",))
"""Most steps use one space, so that their features meet."""

Rule = Callable[["Step"], None]
RULES: dict[str, Rule] = {}
COSTLY: set[str] = set()
"""The rules that take seconds, so that a run of the machine plays each at most once."""

_OF_ALL_SHARDS = frozenset(
    {"call", "joined", "moment", "wait_for", "erase", "erasures", "erasures_digest", "receipt"}
)
_ATTEMPTS = 20
_PACKING = 0.15
"""The share of the calls before which a node, mostly that of the step, packs all its tables."""


def rule(function: Rule) -> Rule:
    """Add a rule to the machine."""
    RULES[function.__name__] = function
    return function


def costly_rule(function: Rule) -> Rule:
    COSTLY.add(function.__name__)
    return rule(function)


class _KeyRefused(Exception):
    """Ends a step whose key does not allow its call."""


class Step:
    """The draws of a step: node, door, API key, space, author, and the person whom it is about."""

    def __init__(self, product: Product, rng: Random, **fixed: Any) -> None:
        self.product, self.model, self.cluster, self.rng = (
            product,
            product.model,
            product.cluster,
            rng,
        )
        self.region = rng.choice(sorted(self.cluster.nodes))
        self.doors = rng.sample(list(product.record.doors), len(product.record.doors))
        self.key = rng.choice(product.keys) if product.keys and rng.random() < 0.25 else None
        self.labels = rng.choice(SPACES)
        self.author = self.key.author if self.key else rng.choice(AUTHORS)
        self.person = rng.choice([*PERSONS, ""])
        self.user = self.person or rng.choice(PERSONS)
        # A stream of its own, so that the number of calls changes no other draw.
        self._packing = Random(str(rng.getstate()[1][:4]))
        self.turns: Counter[Any] | None = None
        vars(self).update(fixed)

    def play(self, name: str) -> None:
        """Run a rule, and check what holds after every step."""
        # Of earlier steps, only the writes explain a failure.
        told = [line for line in self.product.trace if not line.startswith("  read ")]
        self.product.trace = [*told, f"{name} at {self.region}"]
        self.product.step_times_us.append(now_us())
        self.product.record.rules[name] += 1
        try:
            try:
                RULES[name](self)
            except _KeyRefused:
                self.product.trace.append(f"  refused to the role {self.key.role}")
            self.product.check_marks()
        except Exception as error:
            error.add_note("\n".join(["The steps:", *self.product.trace]))
            raise

    # ------------------------------------------------------------------ for rules

    @property
    def space(self) -> Call:
        """The space of the step, without an author."""
        return MEMORY.space(*self.labels)

    @property
    def authored(self) -> Call:
        """The space in a session of the author."""
        return MEMORY.session(author=self.author).space(*self.labels)

    @property
    def session(self) -> Call:
        """A session of the author that marks its writes with the person, if there is one."""
        return MEMORY.session(author=self.author, **({"about": self.person} if self.person else {}))

    @property
    def marked(self) -> Call:
        return self.session.space(*self.labels)

    @property
    def gaps(self) -> tuple[str, ...]:
        """The errors with which the node may refuse a read of the past."""
        return ("history_gap",) if self.product.has_gaps else ()

    def one_of(self, *choices: Any) -> Any:
        """Return a drawn choice; with ``turns``, the next one for this line of the caller."""
        if self.turns is None:
            return self.rng.choice(choices)
        caller = inspect.currentframe().f_back
        line = caller.f_code, caller.f_lasti, len(choices)
        self.turns[line] += 1
        return choices[self.turns[line] % len(choices)]

    def text(self, origin: str, person: str | None = None) -> str:
        """Return a new text about the person of the step, or about another one."""
        return self.model.tag(self.person if person is None else person, origin)

    def place(self, datatype: str, key: str, field: Any = None) -> Place:
        """Return a place in the step's space; for a user's fact, wherever it lies or would go."""
        place = Place(self.labels, datatype, key, field)
        if datatype != "fact":
            return place
        if self.model.live(held := self.model.located(place)):
            return held
        return place._replace(space=self.model.home(self.labels, field))

    def written(self, value: Any, person: str | None = None, trust: int = 0) -> Write:
        """Return the model of a write of this step."""
        about = self.person if person is None else person
        return Write(value, self.author, about, self.product.step_times_us[-1], trust)

    def expect(self, found: Any, expected: Any) -> None:
        """Compare an answer with the model."""
        wrong = list(differences(expected, found))
        assert not wrong, f"the product differs from the model: {'; '.join(wrong[:5])}"

    def read(
        self,
        call: Call,
        *,
        may: tuple[str, ...] = (),
        view: Callable[[Any], Any] = lambda answer: answer,
        role: str = "read",
    ) -> Any:
        """Return the answer to a call, which all doors must give alike; compared is its ``view``.

        ``may`` has the codes of the errors that are right answers too; then this is a ``Refusal``.
        """
        self._refuse_unless_allowed(call, role)
        self.product.trace.append(f"  read {call}")
        context, reference = self._reference(call)
        for door in self._opened(call):
            for _ in range(_ATTEMPTS):
                answer = self._asked(door, call)
                wrong = [] if answer is None else list(_disagreements(reference, answer, view))
                if not wrong:
                    break
                # Nodes write records of their own meanwhile, and entries expire.
                former = context, plain(reference)
                context, reference = self._reference(call)
                if (context, plain(reference)) == former:
                    break
            assert not wrong, f"{door.name} differs at {call}: {'; '.join(wrong[:5])}"
        is_refused = isinstance(reference, Refusal)
        assert not is_refused or reference.code in may, f"{call} was refused: {reference}"
        self.product.record.fields.note(plain(reference))
        return reference

    def write(
        self, call: Call, *, role: str = "write", may: tuple[str, ...] = (), is_retry: bool = False
    ) -> Any:
        """Make a call through the first of the drawn doors that has it; return its plain answer.

        A retry takes the door of the last write, since HTTP compares the whole request.
        """
        self._refuse_unless_allowed(call, role)
        if not is_retry:
            self.rng.shuffle(self.doors)
        for door in self._opened(call):
            if (answer := self._asked(door, call)) is not None:
                self.product.trace.append(f"  {door.name}: {call}")
                is_refused = isinstance(answer.value, Refusal)
                assert not is_refused or answer.value.code in may, f"{call}: {answer.value}"
                self.product.record.fields.note(answer.value)
                self.cluster.settle()
                return answer.value
        raise AssertionError(f"no door offers {call}")

    def refused(self, call: Call, code: str, *, role: str = "write") -> None:
        """Make sure that all doors refuse a call with one code."""
        self._refuse_unless_allowed(call, role)
        self.product.trace.append(f"  refuse {call}")
        self._all_refuse(self._opened(call), call, code)

    # ------------------------------------------------------------------ doors

    def _opened(self, call: Call) -> Iterator[Door]:
        # Lists over all spaces show a key less than they show the owner, whom the model knows.
        key = self.key if parts_of(call).space else None
        kinds = [kind for kind in self.doors if kind.routes or not self._needs_all_shards(call)]
        first = links_of(call)[0]
        if first.name == "call" and VERBS[first.args[0]].routing is Routing.NODE:
            # Such a verb is not forwarded: ``stop`` would stop the node of the other shard.
            kinds = [one for one in kinds if not self.cluster.is_forwarded(self.region, one.name)]
        return (self.product.door(kind, self.region, key) for kind in kinds)

    def _needs_all_shards(self, call: Call) -> bool:
        """Return whether a door that reaches only one shard would do or answer something else."""
        is_of_all = self.cluster.is_spread or links_of(call)[0].name in _OF_ALL_SHARDS
        return self.cluster.is_sharded and is_of_all

    def _reference(self, call: Call) -> tuple[Any, Any]:
        """Return the context of the node, and then its answer to an embedded caller."""
        context = self.cluster.context(self.region)
        is_verb = links_of(call)[0].name in ("call", "events")
        kind = Socket if is_verb or self._needs_all_shards(call) else Embedded
        try:
            return context, self.product.door(kind, self.region).perform(call)
        except CrdtmemError as error:
            return context, Refusal(error.code, error.message)

    def _asked(self, door: Door, call: Call) -> Answer | None:
        if self._packing.random() < _PACKING:
            self.cluster.pack(self._packing.choice([self.region, *sorted(self.cluster.nodes)]))
        try:
            answer = door.ask(call)
        except NotOffered:
            return None
        self.product.record.answers[door.name] += 1
        self.product.check_not_erased(answer.value, f"the answer of {door.name} to {call}")
        return answer

    def _refuse_unless_allowed(self, call: Call, role: str) -> None:
        space = parts_of(call).space
        if self.key is None or (not space and role != "operator") or self.key.allows(role, space):
            return
        keyed = [kind for kind in self.doors if kind.takes_keys]
        doors = (self.product.door(kind, self.region, self.key) for kind in keyed)
        self._all_refuse(doors, call, "forbidden")
        raise _KeyRefused

    def _all_refuse(self, doors: Iterator[Door], call: Call, code: str) -> None:
        for door in doors:
            answer = self._asked(door, call)
            is_right = answer is None or _is_refusal(answer.value, code)
            assert is_right, f"{door.name} answers {call} with {answer.value!r:.300}, not {code}"


def _is_refusal(value: Any, code: str) -> bool:
    return isinstance(value, Refusal) and value.code in (code, "")


def _disagreements(reference: Any, answer: Answer, view: Callable[[Any], Any]) -> Iterator[str]:
    if isinstance(reference, Refusal):
        if not _is_refusal(answer.value, reference.code):
            yield f"{answer.value!r:.300} instead of {reference}"
    elif isinstance(answer.value, Refusal):
        yield f"it answers {answer.value}"
    else:
        yield from differences(view(answer.expected(reference)), view(answer.value))
        if answer.expected is plain:
            # Also in the parts that the view leaves out.
            here, there = types_in(plain(reference)), types_in(answer.value)
            for path, kind in sorted(there - here):
                if (path, other := "list" if kind == "tuple" else "tuple") in here - there:
                    yield f"answer{path} is a {kind}, not a {other}"
