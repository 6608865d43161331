"""Rules of a stream: who may publish events of a kind, what these hold, and what is masked.

The replica that publishes an event checks it, in the step that writes it. So no client can avoid
the check, and what is masked is stored nowhere. Other replicas join what it accepted.

One event must not stop a node, whatever the rule. So nothing is fetched for a schema, its patterns
match in linear time, all masks take one pass, and the work of a check is bounded by the size of the
event, unless the rule lifts that limit: see ``schema_cost``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.codec import MAX_DEPTH, freeze, pack, thaw, unpack
from crdtmem.crdt.schemas.schema_cost import SchemaCost, cost_of, dicts_in, estimate_steps
from crdtmem.crdt.streams.formats import format_checks
from crdtmem.errors import Forbidden, InvalidValue, LimitExceeded

if TYPE_CHECKING:
    from jsonschema_rs import Validator

RULE: Final = "rule "
"""The prefix of an attribute that is a rule; the kind of events follows, or ``*`` for the rest."""

FORMATS: Final = "formats"
"""The flag of a stored rule whose ``format`` keywords are checked, whatever its ``$schema``."""


LENIENT: Final = "lenient"
"""The value of ``FORMATS`` for lenient checks: see ``streams.formats``."""

LIMITS: Final = "limits"
"""The term that is false in a rule whose checks may take any time; it is stored only then."""


_MASK: Final = "***"

type _Masks = dict[str, _Masks | None]
"""A tree of masked paths: each name maps to the masks below it, or to ``None`` if it is masked."""

_NAMES: Final = {"type": "array", "items": {"type": "string"}}
# In draft 4, ``id`` leads to unknown parts, and may also be the name of a field.
_SCHEMA: Final = {"type": "object", "properties": {"$schema": {"not": {"pattern": "draft-04"}}}}
_RULE_SCHEMA: Final = {
    "type": "object", "required": ["version"], "additionalProperties": False,
    "properties": {"version": {"type": "integer", "minimum": 1, "maximum": 2**53},
                   "schema": _SCHEMA, "authors": _NAMES, "masked": _NAMES,
                   FORMATS: {"enum": [True, False, LENIENT]}, LIMITS: {"type": "boolean"}},
}  # fmt: skip

_FREE_STEPS: Final = 200_000
_STEPS_PER_BYTE: Final = 100
"""A check may take so many steps of ``schema_cost``: two milliseconds, and a microsecond a byte."""

_MOST_STEPS: Final = 30_000_000
"""The most steps for an event of any size."""

_EXPLAINED_ERRORS: Final = 2_000
_EXPLAINED_BYTES: Final = 10_000_000
"""A refusal names the invalid field only if that makes at most so many errors and copied bytes."""

_CACHE_SIZE: Final = 256
_COMPILED: Final[dict[tuple[int, ...], tuple[Sequence[Any], _CompiledRule]]] = {}
"""By the ids of stored rules, which never change: these rules, and the check of the greatest."""


def stored_rule(given: Any, held: Any) -> tuple[int, Any]:
    """Validate the rule ``given``, and return it in its stored form ``(version, terms)``.

    ``held`` is the rule that is stored now, or ``None``. Raises ``InvalidValue`` if the new rule is
    malformed, or differs from ``held`` without having a higher version. A rule that does not say
    how to check formats is strict, unless ``with_default_terms`` has made it ``LENIENT``.
    """
    terms = thaw(freeze(given))
    _validate(_validator(pack(_RULE_SCHEMA)), "the rule is not valid", terms)
    # JSON may write it as 2.0, which is encoded above all whole numbers.
    version = int(terms.pop("version"))
    # A rule that is written again, as programs do at each start, keeps its meaning.
    is_same_version = held is not None and version == held[0]
    formats = terms.pop(FORMATS, None)
    if is_same_version and formats in (None, LENIENT):
        formats = held[1].get(FORMATS, False)
    elif formats is None or (formats == LENIENT and _has_strict_draft(terms)):
        formats = True
    if formats and uses_format_keyword(terms):
        terms[FORMATS] = formats
    if terms.get(LIMITS):
        del terms[LIMITS]
    if is_same_version and formats is True and held[1].get(FORMATS) == LENIENT:
        # An export may hold the same call as strict, so this is no other rule.
        held = [version, {**held[1], FORMATS: True}]
    if held is not None and version <= held[0] and [version, terms] != held:
        last = held[0]
        raise InvalidValue(f"the rule has other terms in version {last}", hint=f"write {last + 1}")
    _CompiledRule(version, terms, is_new=not is_same_version)
    return version, freeze(terms)


def with_default_terms(rule: Any) -> Any:
    """Return a possibly malformed rule with lenient checks of formats, unless it names others."""
    return {FORMATS: LENIENT, **rule} if uses_format_keyword(rule) else rule


def _has_strict_draft(terms: dict[str, Any]) -> bool:
    """Return whether the schema names draft 6 or 7, whose formats are always checked strictly."""
    named = str(terms.get("schema", {}).get("$schema"))
    return "draft-06" in named or "draft-07" in named


def uses_format_keyword(terms: Any) -> bool:
    """Return whether the schema of a possibly malformed rule uses the keyword ``format``."""
    schema = terms.get("schema") if type(terms) is dict else None
    return any(type(part.get("format")) is str for part in dicts_in(schema))


def exported_rule(rule: dict[str, Any]) -> dict[str, Any]:
    """Return a stored rule as an export holds it, so that an import checks no further formats."""
    if rule.get(FORMATS) == LENIENT:
        # That is the default.
        return {name: term for name, term in rule.items() if name != FORMATS}
    return {FORMATS: False, **rule} if uses_format_keyword(rule) else rule


@lru_cache(maxsize=_CACHE_SIZE)
def _validator(schema: bytes, *, formats: bool | str = False) -> Validator:
    # Imported here, so that programs without rules start faster.
    from jsonschema_rs import RegexOptions, validator_for

    options: dict[str, Any] = {"offline": True, "pattern_options": RegexOptions(), "mask": "it"}
    if formats:
        checks = format_checks(is_lenient=formats == LENIENT)
        options |= {"validate_formats": True, "formats": checks}
    try:
        return validator_for(thaw(unpack(schema)), **options)
    except ValueError as error:
        raise _explained("this JSON Schema cannot be used", error) from error


def _matcher(pattern: str) -> Callable[[str], bool]:
    return _validator(pack({"pattern": pattern})).is_valid


def _validate(validator: Validator, problem: str, value: Any, *, explain: bool = True) -> None:
    """Raise ``InvalidValue`` for a value that a schema does not describe."""
    try:
        if validator.is_valid(value):
            return
        if explain:
            validator.validate(value)
    except ValueError as error:
        raise _explained(problem, error) from error
    raise InvalidValue(f"{problem}: it does not fit the schema", hint="correct it")


def _explained(problem: str, error: ValueError) -> InvalidValue:
    path = ".".join(map(str, getattr(error, "instance_path", ()))) or "the value"
    reason = getattr(error, "message", error)
    return InvalidValue(f"{problem}: {path}: {reason}", hint="correct it")


class _CompiledRule:
    """A compiled rule: the time to check an event depends on the event's size only."""

    def __init__(self, version: int, terms: dict[str, Any], *, is_new: bool = False) -> None:
        """Prepare a rule; raises ``InvalidValue`` for a schema that is invalid or has no bound."""
        self._version = version
        self._authors = dict.fromkeys(terms["authors"]) if "authors" in terms else None
        self._has_limits = LIMITS not in terms
        self._schema: tuple[SchemaCost, Validator] | None = None
        if "schema" in terms:
            # ``cost_of`` comes first, since it refuses a schema that would take long to compile.
            schema, formats = terms["schema"], terms.get(FORMATS, False)
            cost = cost_of(
                schema,
                _matcher,
                limits_patterns=is_new and self._has_limits,
                checks_regex=formats is True or _has_strict_draft(terms),
            )
            self._schema = cost, _validator(pack(schema), formats=formats)
        self._masks: _Masks = {}
        for field in terms.get("masked", ()):
            # No value is nested more deeply.
            *above, last = field.split(".")[: MAX_DEPTH + 2]
            masks: _Masks | None = self._masks
            for name in above:
                masks = None if masks is None else masks.setdefault(name, {})
            if masks is not None:
                masks[last] = None

    def apply(self, kind: str, author: str, value: Any) -> Any:
        named = f"version {self._version} of the rule for {kind!r:.60}"
        if self._authors is not None and author not in self._authors:
            hint = f"its authors are {', '.join(self._authors):.200}"
            raise Forbidden(f"{named} excludes the author {author!r:.60}", hint=hint)
        frozen = freeze(value)
        value = thaw(frozen)
        if self._schema is not None:
            (cost, validator), size = self._schema, len(pack(frozen))
            most = min(_FREE_STEPS + _STEPS_PER_BYTE * size, _MOST_STEPS)
            steps, errors = estimate_steps(cost, value, most)
            if steps > most and self._has_limits:
                raise LimitExceeded(
                    f"{named} would take too long to check this event",
                    hint="publish shorter lists and texts, or write a rule with fewer "
                    "alternatives and shorter patterns for them, or one with limits=False",
                )
            explain = errors <= _EXPLAINED_ERRORS and errors * size <= _EXPLAINED_BYTES
            _validate(validator, f"{named} refuses this", value, explain=explain and steps <= most)
        if not self._masks:
            return value
        if not _has_fields(value):
            raise InvalidValue(
                f"{named} masks fields, but this value has none and would be masked entirely",
                hint="publish an object, as valid JSON without repeated names, or a list of them",
            )
        return _masked(value, self._masks)


def check_and_mask(rules: Sequence[Any], kind: str, author: str, value: Any) -> Any:
    """Check an event against its rule, and return its value with the masks applied.

    Of several concurrent ``rules`` the one with the greatest encoding counts.

    Raises ``Forbidden`` for an author, and ``InvalidValue`` for a value, that the rule excludes,
    and ``LimitExceeded`` for a value whose check would hold up other writes.
    """
    ids = tuple(map(id, rules))
    known = _COMPILED.get(ids)
    if known is None:
        version, terms = max(rules, key=pack)
        if len(_COMPILED) >= _CACHE_SIZE:
            _COMPILED.clear()
        known = _COMPILED[ids] = tuple(rules), _CompiledRule(version, thaw(terms))
    return known[1].apply(kind, author, value)


def _has_fields(value: Any) -> bool:
    """Return whether masks can be applied to an event's value without destroying all of it."""
    if type(value) is list:
        return all(map(_has_fields, value))
    # An export may hold a value that was masked entirely.
    return type(value) is dict or value in (None, _MASK)


def _masked(value: Any, masks: _Masks | None) -> Any:
    """Return a value with some paths masked; a list stands for each of its items."""
    if type(value) is list:
        return [_masked(item, masks) for item in value]
    if type(value) is dict and masks is not None:
        return {
            name: _masked(item, masks[name]) if name in masks else item
            for name, item in value.items()
        }
    # A scalar where the path expects a dict is masked too: a text may hold the same data as JSON.
    return value if value is None else _MASK
