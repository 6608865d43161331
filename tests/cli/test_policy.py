"""``crdtmem policy`` against a real node: what it shows, and that quotas bind."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest

from tests.cli.conftest import Outcome, Run
from tests.support.processes import NodeProcess

PLAIN = {"resolver": "edits", "resolver_version": 1, "trust_ordered": None, "below": True}


def test_policy_of_space_without_one_shows_defaults(ask: Run) -> None:
    assert ask("policy", "rules/none", "--json").json == {
        "space": ["rules", "none"],
        "policy": PLAIN,
    }
    shown = ask("policy", "rules/none").out
    assert "quota_entries" in shown
    assert "none" in shown


def test_policy_counts_for_spaces_below_until_switched_off(ask: Run) -> None:
    ask("policy", "house", "--resolver", "keep_all")
    ask("set", "house/kitchen", "colour", "white")
    assert ask("policy", "house/kitchen", "--json").json["policy"]["resolver"] == "keep_all"
    assert ask("get", "house/kitchen", "colour").out == '["white"]\n'
    ask("policy", "house", "--no-below")
    assert ask("get", "house/kitchen", "colour").out == '"white"\n'


def test_policy_changes_only_the_named_settings(ask: Run) -> None:
    ask("policy", "rules/some", "--quota-keys", "5", "--resolver", "maximum")
    changed = ask("policy", "rules/some", "--trust-ordered", "--json").json["policy"]
    by_trust = {**PLAIN, "resolver": "maximum", "resolver_version": 2, "trust_ordered": True}
    # The version is the node's choice, and shown once it is written.
    assert {**changed, "resolver_version": 2} == {**by_trust, "quota_keys": 5}
    lifted = ask("policy", "rules/some", "--no-quota", "keys", "--json").json["policy"]
    assert lifted == by_trust
    assert ask("policy", "rules/some", "--json").json["policy"] == lifted


def test_write_beyond_a_quota_is_refused_with_figures(ask: Run) -> None:
    ask("policy", "rules/full", "--quota-keys", "1")
    ask("set", "rules/full", "a", "1")
    refused = ask("set", "rules/full", "b", "1", "--json", code=4).json["error"]
    assert refused["code"] == "quota_exceeded"
    assert "its quota is 1" in refused["message"]
    assert refused["hint"]
    held = ask("status", "--json").json["quotas"]["rules/full"]
    assert held == {"keys": 1, "quota_keys": 1, "entries": 1, "quota_entries": None}
    assert "rules/full" in ask("status").out
    ask("set", "rules/full", "a", "2")
    ask("set", "rules/full", "a", "--operation", "delete")
    ask("set", "rules/full", "b", "1")


def test_quota_cannot_be_set_and_lifted_in_one_command(ask: Run) -> None:
    ask("policy", "rules/both", "--quota-keys", "1", "--no-quota", "keys", code=2)
    ask("policy", "rules/both", "--quota-keys", "-1", code=2)
    ask("policy", "rules/both", "--resolver", "of-tomorrow", code=2)


def test_resolver_of_a_predicate_is_set_and_removed(ask: Run) -> None:
    named = ["--predicate", "mood", "manual", "--predicate", "age", "maximum"]
    changed = ask("policy", "rules/facts", *named, "--json").json["policy"]
    assert changed == {**PLAIN, "predicates": {"age": ["maximum", 1], "mood": ["manual", 1]}}
    assert "maximum@1" in ask("policy", "rules/facts").out
    kept = ask("policy", "rules/facts", "--no-predicate", "mood", "--json").json["policy"]
    assert kept == {**PLAIN, "predicates": {"age": ["maximum", 1]}}
    ask("policy", "rules/facts", "--predicate", "age", "of-tomorrow", code=2)


def test_days_of_history_are_set_shown_and_removed(ask: Run) -> None:
    changed = ask("policy", "rules/brief", "--history-days", "30", "--json").json["policy"]
    assert changed == {**PLAIN, "history_days": 30}
    assert ask("policy", "rules/brief", "--quota-keys", "5", "--json").json["policy"] == {
        **changed,
        "quota_keys": 5,
    }
    assert "history_days" in ask("policy", "rules/brief").out
    lifted = ask("policy", "rules/brief", "--no-history-days", "--json").json["policy"]
    assert lifted == {**PLAIN, "quota_keys": 5}
    ask("policy", "rules/brief", "--history-days", "0", code=2)
    ask("policy", "rules/brief", "--history-days", "1", "--no-history-days", code=2)


def test_days_of_events_are_set_shown_and_removed(ask: Run) -> None:
    changed = ask("policy", "rules/events", "--events-days", "90", "--json").json["policy"]
    assert changed == {**PLAIN, "events_days": 90}
    assert "events_days" in ask("policy", "rules/events").out
    assert ask("policy", "rules/events", "--no-events-days", "--json").json["policy"] == PLAIN
    ask("policy", "rules/events", "--events-days", "1", "--no-events-days", code=2)


def test_facts_move_counts_then_moves_and_turns_the_policy_on(
    ask: Run, run: Run, node: NodeProcess
) -> None:
    def facts(*arguments: str) -> Outcome:
        outcome = run("facts", *arguments, "--node", node.url)
        assert outcome.code == 0, outcome
        return outcome

    for more in (("--user", "ann"), ("--user", "bob"), ("--agent", "guide")):
        facts("add", "moving", "likes tea", *more)
    listed = facts("list", "moving", "--everybody", "--json").json
    planned = facts("move", "moving", "--dry-run").out
    assert planned == "would move 2 facts of 2 users, and leave 1 fact without a user\n"
    assert ask("policy", "moving", "--json").json["policy"] == PLAIN
    assert facts("move", "moving", "--json").json == {
        "space": ["moving"], "dry_run": False,
        "moved": 2, "users": 2, "without_user": 1, "remaining": 0,
    }  # fmt: skip
    assert facts("list", "moving", "--everybody", "--json").json == listed
    assert ask("policy", "moving", "--json").json["policy"] == {**PLAIN, "facts_per_user": True}
    assert ask("policy", "moving", "--no-facts-per-user", "--json").json["policy"] == PLAIN
    facts("add", "moving", "likes rain", "--user", "ann")
    assert ask("policy", "moving", "--facts-per-user", "--json").json["policy"]["facts_per_user"]
    assert facts("move", "moving").out == (
        "moved 1 fact of 1 user\n"
        "at this node the space itself now holds 0 facts of users and 1 fact without a user\n"
    )


_SCHEMA = {"title": "Café", "properties": {"items": {"maxItems": 2}}}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_schema_is_read_from_a_file_shown_and_removed(ask: Run, encoding: str) -> None:
    text = json.dumps(_SCHEMA, indent=2, ensure_ascii=False)
    Path("cart.json").write_text(text, encoding=encoding, newline="\r\n")
    table = ask("policy", "rules/carts", "--schema", "cart.json").out
    assert ("Café, 59 characters" in table, "maxItems" in table) == (True, False)
    assert ask("policy", "rules/carts", "--json").json["policy"] == PLAIN | {"schema": _SCHEMA}
    ask("policy", "rules/carts", "--schema", "cart.json", "--no-schema", code=2)
    assert ask("policy", "rules/carts", "--no-schema", "--json").json["policy"] == PLAIN


def test_schema_is_read_from_standard_input(ask: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(json.dumps(_SCHEMA).encode())))
    assert (
        ask("policy", "rules/piped", "--schema", "-", "--json").json["policy"]["schema"] == _SCHEMA
    )


def test_schema_is_made_from_a_model_in_the_working_directory(ask: Run) -> None:
    source = "import typing\nclass Cart(typing.TypedDict):\n    items: set[str]\n"
    Path("models_of_a_shop.py").write_text(source)
    shown = ask("policy", "rules/typed", "--schema", "models_of_a_shop:Cart", "--json").json
    assert shown["policy"]["schema"]["properties"]["items"]["uniqueItems"] is True


@pytest.mark.parametrize(
    ("source", "content", "code", "cause"),
    [
        ("missing.json", "", 2, "No such file"),
        ("cart.json", "{", 4, "cart.json"),
        ("cart.json", "null", 4, "holds no JSON object"),
        ("cart.json", '{"x-merge": "sum"}', 4, "declares a sum"),
        ("no_such_models:Cart", "", 4, "No module named 'no_such_models'"),
        ("json:Cart", "", 4, "has no attribute 'Cart'"),
        ("json:loads", "", 4, "not an instance of function"),
    ],
)
def test_bad_schema_is_refused(ask: Run, source: str, content: str, code: int, cause: str) -> None:
    Path("cart.json").write_text(content)
    assert cause in ask("policy", "rules/refusing", "--schema", source, code=code).err
    assert ask("policy", "rules/refusing", "--json").json["policy"] == PLAIN
