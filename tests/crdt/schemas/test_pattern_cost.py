"""The cost of patterns: usual texts pass their rules, and texts that take long are refused."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem import InvalidValue, LimitExceeded
from crdtmem.crdt.schemas.pattern_cost import PatternCost
from crdtmem.crdt.streams.rules import _matcher, check_and_mask, stored_rule

_ADDRESS = r"[A-Za-z0-9._%+-]{1,64}@[A-Za-z0-9.-]{1,253}\.[A-Za-z]{2,63}"
_HOST = r"^(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.){1,126}[a-z]{2,63}$"
_CODES = [one + other for one in "ABCDEFGHIJKLMNOP" for other in "ABCDEFGHIJKLMNOP"]
_WORDS = "|".join(f"{code.lower()}secret" for code in _CODES[:100])
_MAILS = [f"first.last{number}@team.example.com" for number in range(500)]
_RANDOM = "".join(Random(1).choices("ab", k=20_000))


def _checked(schema: Any, value: Any, **terms: Any) -> Any:
    rule = stored_rule({"version": 1, "schema": schema, **terms}, None)
    return check_and_mask([rule], "call", "", value)


def _each(pattern: str) -> dict[str, Any]:
    return {"items": {"pattern": pattern}}


_USUAL = {
    "addresses": (_each(f"^{_ADDRESS}$"), _MAILS),
    "addresses anywhere": (_each(_ADDRESS), [f"To: <{one}>" for one in _MAILS]),
    "addresses in any case": (_each(r"(?i)\A[a-z0-9.]{1,64}@[a-z.]{1,253}\z"), _MAILS),
    "names of fields": ({"patternProperties": {f"^{_ADDRESS}$": {}}}, dict.fromkeys(_MAILS, 1)),
    "hosts": (_each(_HOST), [f"node-{number}.eu.example.com" for number in range(500)]),
    "urls": (_each(r"^https?://[^\s/]{1,253}(/\S{0,2048})?$"), ["https://a.example/b?c=d"] * 500),
    "codes": (_each(f"^({'|'.join(_CODES)})$"), _CODES * 4),
    "persons": (_each(r"^\p{L}{1,80}(?: \p{L}{1,80})?$"), ["Zoë Müller", "王 小明"] * 500),
    "forbidden words": ({"not": {"pattern": rf"\b({_WORDS})\b"}}, "It has no such word. " * 500),
    "words beyond ASCII": ({"not": {"pattern": rf"\b({_WORDS})\b"}}, "Grüße an alle. " * 500),
    "any long run": ({"pattern": ".{20,3000}"}, "x" * 10_000),
    "long repetition": ({"pattern": "^[A-Za-z0-9+/=]{1,65535}$"}, "QUJD" * 1_000),
    "unchecked format": ({"format": "regex"}, "[a-z]+" * 100),
    "multiples": ({"items": {"multipleOf": 5}}, [5] * 5_000),
}


@pytest.mark.parametrize("name", _USUAL)
def test_usual_event_passes_a_pattern_with_many_states(name: str) -> None:
    schema, value = _USUAL[name]
    assert _checked(schema, value, formats=False) == value


def test_traced_event_is_refused_with_its_invalid_field() -> None:
    with pytest.raises(InvalidValue, match="refuses this: 500: it does not match"):
        _checked(_each(f"^{_ADDRESS}$"), [*_MAILS, "nobody"])


_COSTLY = {
    "after the beginning": ("^^[ab]*a[ab]{3000}c", _RANDOM),
    "in groups": ("a(?:a|b){1000}c", _RANDOM),
    "from the end": ("c[ab]{3000}a[ab]*$", _RANDOM),
    "by case": ("(?i)A[AB]{3000}C", _RANDOM),
    "without a DFA": (r"[aü]{300}\bc", "ü" * 100_000),
    "with syntax that is not traced": ("(?x)a [[:alpha:]]{3000} c", _RANDOM),
}


@pytest.mark.parametrize("name", _COSTLY)
def test_text_that_keeps_many_states_alive_is_refused(name: str) -> None:
    pattern, text = _COSTLY[name]
    with pytest.raises(LimitExceeded, match="limits=False"):
        _checked({"pattern": pattern}, text)


@pytest.mark.slow
def test_rule_without_limits_takes_costly_patterns_and_events_and_still_checks_them() -> None:
    choices = {"items": {"oneOf": [{"const": number} for number in range(200)]}}
    texts = {"properties": {name: {"pattern": f"^{name}.{{1,9000}}$"} for name in "abc"}}
    for schema, value, error in ((choices, [7] * 1_000, LimitExceeded), (texts, {}, InvalidValue)):
        with pytest.raises(error, match="limits=False"):
            _checked(schema, value)
        assert _checked(schema, value, limits=False) == value
    with pytest.raises(InvalidValue, match="refuses this"):
        _checked(choices, [7] * 1_000 + [200], limits=False)


def _drawn(rng: Random, depth: int = 0) -> str:
    def part() -> str:
        if rng.random() < 0.1:
            return rng.choice([r"\b", r"\B", "^"])
        atom = rng.choice(["a", "b", " ", ".", "[ab]", "[^a]", r"\w", r"\x61"])
        atom = f"(?:{_drawn(rng, depth + 1)})" if depth < 2 and rng.random() < 0.3 else atom
        return atom + rng.choice(["", "", "", "*", "+?", "?", "{2}", "{0,2}", "{2,3}?", "{2,}"])

    sequences = ["".join(part() for _ in range(rng.randint(1, 3))) for _ in range(2)]
    return "|".join(sequences[: rng.randint(1, 2)])


def test_trace_ends_at_a_match_exactly_if_the_validator_finds_one() -> None:
    """Ten more letters at each end count only at the end where a direction's trace begins."""
    rng, found = Random(7), set()
    for _ in range(150):
        # The first alternative never matches. It gives the pattern enough states to be traced.
        pattern = f"x{{60}}|(?:{_drawn(rng)})!"
        cost = PatternCost(pattern, _matcher)
        text = "".join(rng.choices("ab ", k=rng.randint(0, 6))) + "!"
        short, long = (cost.trace([rest + text + rest], 1e9) for rest in ("-" * 50, "-" * 60))
        has_ended = long == short + 2 * 10 * 12
        assert has_ended == _matcher(pattern)("-" * 50 + text), (pattern, text)
        found.add(has_ended)
    assert found == {True, False}
