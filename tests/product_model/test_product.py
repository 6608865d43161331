"""The product agrees with its model, through every door, and the model reaches all of it."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

import crdtmem
from crdtmem.api.facts.instructions import Instructions
from crdtmem.api.wire.verbs import VERBS
from crdtmem.client.connection import NodeConnection as Connection
from tests.product_model.answers import differences
from tests.product_model.doors.command import Command
from tests.product_model.doors.http import Http
from tests.product_model.doors.kafka import Kafka
from tests.product_model.doors.mcp import Mcp
from tests.product_model.doors.python import CALLED, Socket, Synchronous, WebSocket
from tests.product_model.doors.relayed import Relayed
from tests.product_model.doors.released import released_door
from tests.product_model.machine import play, started, tour
from tests.product_model.product import DOORS, Record
from tests.product_model.step import COSTLY, RULES, SHOP, SPACES, Step
from tests.support.capabilities import needs
from tests.support.depth import deep
from tests.support.store_places import shared_server

REACHED_FROM_A_SPACE = (
    "Space", "Facts", "Files", "Stream", "Subscription", "SharedSubscription", "Tasks", "Blob",
    "Register", "Flag", "Counter", "BoundedCounter", "Set", "Map", "Log", "Document",
    "SpreadFacts",
)  # fmt: skip


def public_methods() -> set[str]:
    """Return the methods and properties of a space, and of all that it hands out."""
    classes = [Instructions, *(getattr(crdtmem, name) for name in REACHED_FROM_A_SPACE)]
    return {
        f"{base.__name__}.{name}"
        for kind in classes
        for base in kind.__mro__
        for name, member in vars(base).items()
        if not name.startswith("_")
        and (inspect.isfunction(member) or isinstance(member, property))
        and inspect.getattr_static(kind, name) is member
    }


_OF_SPREAD_SPACES = """
    put_register write_beside delete_or_prolong_register switch_flag count change_set change_map
    change_log write_blob list_keys set_policy tell_a_change tell_an_addition add_fact_with_details
    confirm_fact update_or_delete_fact disagree list_facts ask relate_facts write_file publish
    view_stream look_back undo erase find_person export_and_import read_console make_key revoke_key
    add_marked_fact crowd_marked_fact
""".split()  # noqa: SIM905 - a list would take a line for each
"""The rules that know no node and no region of a space."""


@pytest.fixture
def verbs(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return the verbs that clients have sent so far."""
    sent: set[str] = set()

    def noting(method: Any) -> Any:
        def send(connection: Any, verb: str, *args: Any, **kwargs: Any) -> Any:
            sent.add(verb)
            return method(connection, verb, *args, **kwargs)

        return send

    for name in ("call", "events"):
        monkeypatch.setattr(Connection, name, noting(getattr(Connection, name)))
    return sent


def test_product_agrees_with_its_model_on_a_sample_of_rules() -> None:
    record = Record()
    rules = ["put_register", "add_fact_with_details", "publish", "add_task"]
    play(record, rules, labels=SHOP, key=None)
    assert {Socket.name, Http.name, Command.name, Mcp.name} <= record.answers.keys()


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_product_agrees_with_its_model_after_each_rule() -> None:
    record = Record()
    play(record, tour(rounds=1))
    assert record.answers.keys() == {door.name for door in DOORS}
    assert record.packed > 50


def _until_all_choices_are_used(turns: Counter[Any]) -> Iterator[str]:
    """Yield each rule until it has taken each of its choices, which ``Step.one_of`` counts."""
    for name in [one for one in RULES if one not in COSTLY]:
        before = turns.copy()
        for number in range(7):
            yield name
            used = (turns - before).items()
            # A second step meets the state that the first has left.
            if number and all(count >= choices for (*_, choices), count in used):
                break
    # These have further choices once their keys hold something.
    yield from ["write_file"] * 7 + ["change_set"] * 7
    yield from sorted(COSTLY)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_rules_reach_every_verb_and_every_method_of_a_space(verbs: set[str]) -> None:
    record = Record([Socket])
    CALLED.clear()
    turns = Counter()
    play(record, _until_all_choices_are_used(turns), labels=SHOP, key=None, turns=turns)
    play(Record([Socket], shards=True), ["erase_visitor", "split_shard"])
    lacking = sorted(VERBS.keys() - verbs) + sorted(public_methods() - CALLED)
    assert not lacking, "add rules for these to tests/product_model/rules"
    assert "Recollection.instead_of" in record.fields.filled()


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_product_agrees_with_its_model_on_three_shards_before_and_after_a_split() -> None:
    record = Record(shards=True)
    rules = [name for name in tour(rounds=1) if name != "split_shard"]
    cheap = [name for name in rules if name not in COSTLY]
    play(record, [*cheap, "split_shard", *rules])
    assert record.answers.keys() == {door.name for door in DOORS}


@pytest.mark.slow
def test_spaces_and_persons_on_three_shards_give_the_answers_of_one() -> None:
    record = Record([Socket, WebSocket, Http, Command, Mcp], shards=True, spread=True)
    names = [*_OF_SPREAD_SPACES]
    with started(record) as product:
        for event in (
            "split_shard",
            "lose_other_shard",
            "restore_other_shard",
            "compare_everything",
        ):
            Random(event).shuffle(names)
            for number, name in enumerate([*names[: deep(len(names), usually=12)], event]):
                labels = [*dict.fromkeys(SPACES)][number % 3]
                Step(product, Random(f"{event} {number}"), labels=labels).play(name)
            # The next doors open at other nodes.
            product.close_doors()
        for name in ("find_person", "erase", "undo"):
            Step(product, Random(name)).play(name)
        owner = product.cluster.nodes["eu"].shards.shard.map.placement.owner
        assert {owner(one.space) for one in product.model.places} == {0, 1, 2}


@pytest.mark.slow
def test_released_client_agrees_with_the_model(tmp_path: Path) -> None:
    needs("releases")
    with released_door(tmp_path) as released:
        record = Record([*DOORS, released])
        for seed in range(1, 1 + deep(1)):
            # The release's client words its own prompts, which do not name an upcoming value.
            rules = [name for name in tour(rounds=1, first_seed=seed) if name != "plan_a_move"]
            play(record, rules, seed)
    assert record.answers.keys() == {door.name for door in record.doors}


@pytest.mark.slow
def test_erased_person_leaves_postgresql_and_the_archive() -> None:
    record = Record([Socket], shared_server())
    planting = "publish", "write_file", "add_task", "change_set", "archive_events"
    names = [*planting, "erase", *planting, "send_node_away", "erase", "bring_back"]
    play(record, names, labels=SHOP, key=None, person="kezia", user="kezia")


@pytest.mark.slow
def test_guest_through_postgresql_agrees_with_the_model() -> None:
    record = Record([Socket, Relayed])
    names = ["put_register", "write_blob", "publish", "view_stream", "tell_a_change", "ask"]
    names += ["add_task", "look_back", "export_and_import", "undo", "erase", "list_facts"]
    play(record, names, labels=SHOP, key=None)
    assert record.answers["relayed"] > len(names)


@pytest.mark.slow
def test_upcoming_value_waits_through_a_move_an_import_an_undo_and_an_erasure() -> None:
    names = ["plan_a_move", "keep_facts_per_user", "move_facts", "plan_a_move", "list_facts"]
    names += ["look_back", "export_and_import", "undo", "plan_a_move", "erase"]
    play(Record(), names, labels=SHOP, key=None, turns=Counter())


@pytest.mark.slow
def test_facts_keep_their_answers_through_a_move_an_undo_and_an_erasure() -> None:
    record = Record([Socket])
    writing = ["tell_a_change", "confirm_fact", "disagree", "update_or_delete_fact", "look_back"]
    names = [*writing, "keep_facts_per_user", *writing, "list_everybody", "move_facts", *writing]
    names += ["export_and_import", "find_person", "undo", "list_everybody", "erase"]
    play(record, names, labels=SHOP, key=None, turns=Counter())


@pytest.mark.slow
def test_bridges_bring_back_nothing_after_an_erasure_and_an_undo() -> None:
    record = Record([Socket], shared_server())
    taking = ["take_row"] * 3 + ["take_unfit_row"] * 2
    names = ["follow", "sync_session", *taking, "erase", "sync_session", *taking, "undo"]
    names += [*taking, *["take_deletion"] * 3, *["damage_followed_rows"] * 4]
    play(record, names, labels=SHOP, key=None, author="ada", user="kezia", turns=Counter())


@pytest.mark.slow
def test_kafka_group_passes_a_cut_and_skips_nothing_through_an_erasure() -> None:
    names = ["produce_batch", "cut_stream", *["commit_offsets"] * 3, "consume", "set_stream_rule"]
    names += ["produce_batch", "erase", "commit_offsets", "undo", "replace_node"]
    names += ["produce_batch", "commit_offsets", "consume", "delete_records", "commit_offsets"]
    fixed = {"labels": SHOP, "key": None, "region": "eu", "turns": Counter()}
    play(Record([Socket, Kafka]), names, **fixed)


@pytest.mark.slow
def test_agent_of_a_user_in_a_group_claims_tasks_of_the_served_space() -> None:
    names = ["spread_users", "claim_as_agent_of_a_user"]
    # The rule may delete its fact again, and then the user has no group.
    play(Record([Socket]), names * 2, labels=SHOP, key=None, user="kezia", turns=Counter())


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_all_doors_agree_on_a_user_with_two_places() -> None:
    names = ["add_fact_with_details", *["spread_users"] * 2, "look_back", "tell_a_change"]
    names += ["disagree", *["update_or_delete_fact"] * 2, "list_facts", "look_back"]
    names += ["read_console", "list_everybody", "export_and_import", "undo", "erase"]
    play(Record(), names, labels=SHOP, key=None, user="kezia", turns=Counter())


@pytest.mark.slow
def test_worker_of_a_group_handles_what_is_left_through_an_erasure() -> None:
    names = ["run_group_worker", "publish", "erase", "run_group_worker", "cut_stream"]
    play(Record([Socket, Synchronous]), names, labels=SHOP, key=None)


@pytest.mark.slow
def test_verification_at_any_node_keeps_the_copy_of_a_repeated_event() -> None:
    record = Record([Socket], shared_server())
    # The rules draw the nodes, and not each choice moves the bridge to the other copy.
    for seed in range(deep(20, usually=3)):
        play(record, ["repeat_publication", *["follow"] * 5], seed, labels=SHOP, author="ada")


@pytest.mark.slow
def test_edits_and_trusted_values_stay_through_an_export() -> None:
    play(Record(), ["edit_a_value_apart", "write_over_a_trusted_value", "export_and_import"])


@pytest.mark.slow
def test_follower_rewrites_the_values_of_a_former_resolver() -> None:
    record = Record([Socket], shared_server())
    names = ["put_register", *["follow", "set_policy"] * 3]
    # The rules draw the policies, and not each of them changes what the register reads as.
    for seed in range(deep(20, usually=3)):
        play(record, names, seed, labels=SHOP, author="ada", person="kezia", user="kezia")


@pytest.mark.parametrize(
    ("expected", "found"),
    [(1, 1.0), (1, True), ([1], (1,)), ([1], [1, 1]), ({"a": None}, {}), ({}, {"a": 0}), ("", b"")],
)
def test_answers_differ_in_a_type_or_a_field(expected: Any, found: Any) -> None:
    assert list(differences({"x": [expected]}, {"x": [found]}))
    assert not list(differences({"x": [expected]}, {"x": [expected]}))


@pytest.mark.slow
def test_work_is_written_back_after_a_deletion_or_an_undo_but_not_after_an_erasure() -> None:
    between = ("delete_or_prolong_register", "undo", "erase", "put_register")
    rules = [name for other in between for name in ("begin_work", other, "write_back")]
    play(Record(), rules, labels=SHOP, key=None, user="alice", author="ada")
