"""A store lists the features of its data, and has the format that keeps older versions away."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from crdtmem import (
    ConditionFailed,
    StoreCorrupt,
    StoreFailed,
    StoreLocked,
    StoreVersion,
    SyncMemory,
)
from crdtmem.cli.downgrade import downgrade_command
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.features import FEATURE_TABLE, FEATURES, Feature, later_than, used_features
from crdtmem.crdt.policy import SETTING_FEATURES
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.runtime import recovery
from crdtmem.store import held_features, open_store
from crdtmem.store.held_features import HELD
from crdtmem.store.sql.database import metadata_seal
from crdtmem.version import __version__
from tests.compatibility.feature_uses import PLAIN, USES, expected, read, write
from tests.support.inside import run
from tests.support.shard_fleet import fleet_of
from tests.support.store_places import A, batch, place_of, put

ENGINES = ["memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)]


def format_of(path: Path) -> int:
    with closing(sqlite3.connect(path)) as database:
        return database.execute("PRAGMA user_version").fetchone()[0]


def features_of(url: Any) -> frozenset[str]:
    with closing(open_store(url, read_only=True)) as store:
        return store.features


def written(path: Path, *names: str) -> Path:
    with SyncMemory.open(path) as memory:
        write(memory, names)
    return path


def as_before_the_list(path: Path) -> None:
    """Make a store one that 0.4.0 could have written."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("DELETE FROM metadata WHERE name = ?", (HELD,))
        database.execute(f"PRAGMA user_version = {min(3, format_of(path))}")


@pytest.fixture
def later_feature(monkeypatch: pytest.MonkeyPatch) -> str:
    """Give this program a feature that no release has."""
    monkeypatch.setitem(FEATURE_TABLE, "later", Feature(__version__, "", ()))
    monkeypatch.setattr(held_features, "FEATURES", FEATURES | {"later"})
    return "later"


def test_each_feature_with_data_has_traces_and_an_example() -> None:
    traced = {name for name, feature in FEATURE_TABLE.items() if feature.traces}
    named = {one.feature for one in (*DATATYPES.values(), *RESOLVERS.values())} - {""}
    assert named | {*SETTING_FEATURES.values()} <= traced
    # Shards and members need nodes, and have tests of their own.
    of_members = {"shards", "short-lived-members", "away-members"}
    assert (traced | {"prolonging", PLAIN}) - of_members == USES.keys()
    assert not later_than(__version__, FEATURES)


@pytest.mark.parametrize("name", USES)
def test_feature_is_listed_by_its_commit_and_found_in_a_store_without_the_list(
    name: str, tmp_path: Path
) -> None:
    path = written(tmp_path / "a.db", name)
    of_rules = dict.fromkeys(
        ("rule-formats", "lenient-rules"), frozenset({name, "rule-formats", "streams"})
    )
    needed = {PLAIN: set(), "kafka-topics": {name, "streams"}, **of_rules}.get(name, {name})
    since = FEATURE_TABLE[name].since if needed else "0.2.0"
    version = {"0.2.0": 2, "0.3.0": 3}.get(since, 4)
    assert (features_of(path), format_of(path)) == (needed, version)
    as_before_the_list(path)
    with SyncMemory.open(path, unpacked_bytes=0) as memory:
        assert read(memory, [name]) == expected([name])
    of_0_4_0 = needed - {*later_than("0.4.0", needed)}
    assert features_of(path) == of_0_4_0
    assert format_of(path) == (3 if since == "0.3.0" or "streams" in needed else 2)


def test_record_of_a_shard_is_listed() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}) as fleet:
            memory = fleet.nodes[0, "eu"].memory
            assert "shards" in memory.runtime.store.features & used_features(memory.engine.state)

    run(play)


def test_near_misses_of_features_are_not_listed(tmp_path: Path) -> None:
    with SyncMemory.open(tmp_path / "a.db") as memory:
        space = memory.space("app")
        space.tasks.add({"needs": "task-scheduling"})
        space.stream("days").rule("*", version=1, schema={"format": "date"}, formats=False)
        space.stream("days").publish([{"formats": True}])
        space.facts.add("Alice likes tea.", tags=["verdict:x"], metadata={"verdict:x": 1})
        memory.space("app", "erasures").put("shards", 1)
    assert (features_of(tmp_path / "a.db"), format_of(tmp_path / "a.db")) == ({"streams"}, 3)


@pytest.mark.parametrize("value", [None, 1, "x", (), (1, 2), {"resolver": ()}, {"predicates": 1}])
def test_trace_takes_a_replicated_value_of_any_shape(value: Any) -> None:
    tests = [trace.in_value for one in FEATURE_TABLE.values() for trace in one.traces]
    assert not any(test('policy:["app"]', value) for test in tests if test)


def test_first_event_does_not_lower_the_format(tmp_path: Path) -> None:
    assert format_of(written(tmp_path / "a.db", "streams", "verdicts")) == 4
    path = written(tmp_path / "b.db", "rule-formats")
    with SyncMemory.open(path) as memory:
        memory.space("app").stream("calls").publish("rang")
    assert format_of(path) == 4


def test_state_is_searched_once_also_if_the_first_open_ends_before_the_search(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    searches: list[object] = []
    search = recovery.unread_features
    monkeypatch.setattr(
        recovery, "unread_features", lambda *given: searches.append(given) or search(*given)
    )
    path = written(written(tmp_path / "a.db", "verdicts"))
    assert not searches
    as_before_the_list(path)
    open_store(path).close()
    written(written(path))
    assert (len(searches), features_of(path)) == (1, {"verdicts"})


@pytest.mark.parametrize("engine", ENGINES)
def test_features_are_durable_with_their_transaction_and_in_backups(
    engine: str, tmp_path: Path
) -> None:
    place = place_of(engine, tmp_path)
    store = place.open()
    store.claim_identity()
    store.note_features(["verdicts"])
    put(store, batch(A, 1, 1))
    store.note_features(["shards"])
    assert store.features == {"verdicts"}
    with closing(place.again()) as store:
        assert (store.features, store.lists_all_features) == ({"verdicts"}, True)
        assert store.boot.continuous
        store.backup(place.backup_path)
    assert features_of(place.backup_url) == {"verdicts"}
    assert engine == "memory" or format_of(Path(place.backup_path)) == 4


@pytest.mark.parametrize("engine", ENGINES[1:])
def test_store_with_a_later_feature_is_refused_and_not_downgraded(
    engine: str, later_feature: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = place_of(engine, tmp_path)
    with closing(place.open()) as store:
        store.note_features([later_feature, "verdicts"])
        store.sync()
        with pytest.raises(ConditionFailed, match=r"0\.4\.0 would misread: later \("):
            store.downgrade()
    with monkeypatch.context() as earlier:
        earlier.setattr(held_features, "FEATURES", FEATURES)
        for read_only in (True, False):
            with pytest.raises(StoreVersion) as refusal:
                place.open(read_only=read_only)
            assert refusal.value.details["features"] == [later_feature]
    with closing(place.open()) as store:
        assert store.boot.boot == 2


def test_unreadable_list_is_reported_as_damage(tmp_path: Path) -> None:
    path = written(tmp_path / "a.db")
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        change = "UPDATE metadata SET value = ?, seal = ? WHERE name = ?"
        database.execute(change, (b"[]", metadata_seal(HELD, b"[]"), HELD))
    with pytest.raises(StoreCorrupt, match="features"):
        open_store(path)


def test_downgrade_lowers_the_format_until_a_later_feature_is_stored(tmp_path: Path) -> None:
    path = written(tmp_path / "a.db", "verdicts", "policies-below")

    def downgrade(store: Path) -> str:
        given = [str(store), "--json"]
        return CliRunner().invoke(downgrade_command, given, catch_exceptions=False).output

    assert json.loads(downgrade(path))["features"] == ["policies-below", "verdicts"]
    assert format_of(path) == 3
    with closing(open_store(path)) as store:
        assert store.boot.continuous
        with pytest.raises(StoreLocked):
            downgrade(path)
    assert format_of(written(path, "task-scheduling")) == 3
    assert format_of(written(path, "task-retention")) == 4
    with pytest.raises(StoreFailed, match="no store"):
        downgrade(tmp_path / "mistyped.db")
    assert not list(tmp_path.glob("mistyped*"))
