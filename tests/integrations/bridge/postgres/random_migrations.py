"""Runs random migrations and writes beside a take, whose bridge is stopped and killed in between.

``python -m tests.integrations.bridge.postgres.random_migrations [SEEDS]`` prints the counts of both
ways. Each statement runs first in a database without a take. What must hold:

- A statement that succeeds there succeeds beside the take.
- The value of each event is a version that its row has had.
- Each written version becomes an event or a rejection, unless a migration of ``HIDING`` came since
  the bridge last caught up.
- Once the bridge has caught up, the events add up to the table.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import psycopg

from crdtmem import SyncMemory
from crdtmem.cli.demo.cluster import child_environment
from tests.support.postgres_server import DECODING, Postgres, rows
from tests.support.waiting import wait_until

WAYS = ("triggers", "decoding")

_TABLES = """
CREATE DOMAIN email AS text; CREATE TYPE mood AS ENUM ('sad', 'glad');
CREATE TYPE spot AS (x int, y text);
CREATE TABLE t(id int PRIMARY KEY, n int, body text, mail email, feels mood);
INSERT INTO t SELECT i, i, 'first', 'nobody', 'sad' FROM generate_series(1, 4) AS i
"""
_TYPES = ("int", "numeric", "text", "text", "jsonb", "email", "email[]", "mood", "mood[]", "spot")
_LONG = "(SELECT string_agg(md5(i::text || '{}'), '') FROM generate_series(1, 150) AS i)"
_COLUMNS = """
SELECT attname::text, format_type(atttypid, NULL) FROM pg_attribute
WHERE attrelid = 't'::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
    AND attname <> 'id' ORDER BY attnum
"""
_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE usename = %s"

WRITES = ("insert", "insert", "update", "update", "update", "update", "move", "delete")
MIGRATIONS = (
    "add_column", "drop_column", "rename_column", "retype_column", "redact_column", "generate",
    "restrict_domain", "extend_enum", "rename_label", "rename_type", "extend_composite",
    "log_whole_rows", "truncate", "drop_key", "swap_table",
)  # fmt: skip
ENDING_DECODING = ("partition", "add_partition", "detach", "unlog", "drop_identity", "virtual")
HIDING = {"drop_key", "swap_table", *ENDING_DECODING}
"""The migrations after which changes may arrive only by a comparison, as their final state."""


class Statements:
    """Draws the statements of each kind of step; many of them fail, also without a take."""

    def __init__(self, chance: Random, db: Any) -> None:
        self._chance, self._db, self._number = chance, db, 0

    def draw(self, kind: str) -> list[str]:
        self._number += 1
        self._columns = rows(self._db, _COLUMNS)
        self._name, self._type = self._chance.choice(self._columns or [("none", "int")])
        self._new, self._id = f"c{self._number}", self._chance.randrange(1, 9)
        return [one.strip() for one in getattr(self, kind)().split(";")]

    def _value(self, kind: str) -> str:
        pick, number = self._chance.choice, self._chance.randrange(1_000)
        if kind.endswith("[]"):
            return f"ARRAY[{self._value(kind[:-2])}, NULL]::{kind}"
        text = pick([f"'it''s {number}@x'", f"'{number} ]: null'", _LONG.format(number)])
        some = {
            "text": text, "email": text, "jsonb": f"jsonb_build_object('a', {text})",
            "spot": f"jsonb_populate_record(NULL::spot, '{{\"x\": {number}}}')",
            "integer": number, "int": number, "numeric": f"{number}.5",
        }  # fmt: skip
        label = f"(enum_range(NULL::{kind}))[{number % 3 + 1}]"
        return "NULL" if number < 80 else f"{some.get(kind, label)}::{kind}"

    def insert(self) -> str:
        names = ", ".join(["id", *(name for name, _ in self._columns)])
        values = ", ".join([str(self._id), *(self._value(kind) for _, kind in self._columns)])
        return f"INSERT INTO t({names}) SELECT {values} WHERE {self._id} NOT IN (SELECT id FROM t)"

    def update(self) -> str:
        value = self._value(self._type)
        return f"UPDATE t SET {self._name} = {value} WHERE id % 3 = {self._id % 3}"

    def move(self) -> str:
        return f"UPDATE t SET id = {self._id} WHERE id = (SELECT max(id) FROM t)"

    def delete(self) -> str:
        return f"DELETE FROM t WHERE id = {self._id}"

    def truncate(self) -> str:
        return f"TRUNCATE t; {self.insert()}"

    def add_column(self) -> str:
        kind = self._chance.choice(_TYPES)
        default = {"int": " DEFAULT 7", "text": " DEFAULT 'new'"}.get(kind, "")
        return f"ALTER TABLE t ADD {self._new} {kind}{self._chance.choice([default, ''])}"

    def drop_column(self) -> str:
        return f"ALTER TABLE t DROP {self._name} CASCADE"

    def rename_column(self) -> str:
        return f"ALTER TABLE t RENAME {self._name} TO {self._new}"

    def retype_column(self) -> str:
        kind, using = self._chance.choice(
            [("text", "reverse({}::text)"), ("jsonb", "to_jsonb({})")]
        )
        return f"ALTER TABLE t ALTER {self._name} TYPE {kind} USING {using.format(self._name)}"

    def redact_column(self) -> str:
        old, new = self._name, self._new
        return f"""ALTER TABLE t ADD {new} text; UPDATE t SET {new} = reverse({old}::text);
            ALTER TABLE t DROP {old} CASCADE; ALTER TABLE t RENAME {new} TO {old}"""

    def generate(self) -> str:
        return f"ALTER TABLE t ADD {self._new} int GENERATED ALWAYS AS (2 * id) STORED"

    def virtual(self) -> str:
        return f"ALTER TABLE t ADD virtual{self._number} int GENERATED ALWAYS AS (3 * id) VIRTUAL"

    def restrict_domain(self) -> str:
        return "ALTER DOMAIN email ADD CHECK (VALUE LIKE '%@%' OR length(VALUE) > 99) NOT VALID"

    def extend_enum(self) -> str:
        return f"ALTER TYPE mood ADD VALUE '{self._new}' BEFORE 'glad'"

    def rename_label(self) -> str:
        (label,) = rows(self._db, "SELECT enum_first(NULL::mood)::text")
        return f"ALTER TYPE mood RENAME VALUE '{label}' TO '{self._new}'"

    def rename_type(self) -> str:
        return f"ALTER TYPE mood RENAME TO {self._new}; CREATE TYPE mood AS ENUM ('meh', 'glad')"

    def extend_composite(self) -> str:
        return f"ALTER TYPE spot ADD ATTRIBUTE {self._new} int"

    def log_whole_rows(self) -> str:
        return f"ALTER TABLE t REPLICA IDENTITY {self._chance.choice(['FULL', 'DEFAULT'])}"

    def drop_identity(self) -> str:
        return f"ALTER TABLE t REPLICA IDENTITY NOTHING; {self.delete()}"

    def unlog(self) -> str:
        return f"ALTER TABLE t SET UNLOGGED; {self.update()}; ALTER TABLE t SET LOGGED"

    def drop_key(self) -> str:
        key = "SELECT conname FROM pg_constraint WHERE conrelid = 't'::regclass AND contype = 'p'"
        return f"""ALTER TABLE t DROP CONSTRAINT {rows(self._db, key)[0]}; {self.update()};
            {self.delete()}; ALTER TABLE t ADD CONSTRAINT {self._new} PRIMARY KEY (id)"""

    def swap_table(self) -> str:
        names = ", ".join(["id", *(name for name, _ in self._columns)])
        return f"""CREATE TABLE {self._new}(LIKE t INCLUDING ALL);
            INSERT INTO {self._new}({names}) SELECT {names} FROM t WHERE id <> {self._id};
            ALTER TABLE t RENAME TO former{self._number}; ALTER TABLE {self._new} RENAME TO t"""

    def partition(self) -> str:
        return f"""ALTER TABLE t RENAME TO {self._new};
            CREATE TABLE t(LIKE {self._new} INCLUDING ALL) PARTITION BY RANGE (id);
            ALTER TABLE t ATTACH PARTITION {self._new} DEFAULT"""

    def add_partition(self) -> str:
        return f"""DELETE FROM t WHERE id = {self._id};
            CREATE TABLE {self._new} PARTITION OF t
                FOR VALUES FROM ({self._id}) TO ({self._id} + 1);
            {self.insert()}"""

    def detach(self) -> str:
        parts = rows(
            self._db, "SELECT relname FROM pg_class WHERE relispartition AND relkind = 'r'"
        )
        return f"ALTER TABLE t DETACH PARTITION {max(parts, default='none')}"


def _plain(row: dict[str, Any], *, with_virtual: bool = True) -> str:
    """Return a row as text. A column of NULLs that is added changes no row."""
    kept = {
        name: value
        for name, value in row.items()
        if value is not None and (with_virtual or not name.startswith("virtual"))
    }
    return json.dumps(kept, sort_keys=True)


class Trial:
    """One seed: two databases of the role ``app``, and a bridge for the table of one of them."""

    def __init__(self, server: Postgres, way: str, seed: int, folder: Path) -> None:
        self._server, self._way, self._chance, self._folder = server, way, Random(seed), folder
        self._role = f"{way}{seed}"
        self._store = f"sqlite:///{folder}/{self._role}.db"
        self._bridge: subprocess.Popen[bytes] | None = None
        self._versions: set[str] = set()
        self._written: list[tuple[str, str]] = []
        self._is_hiding = False
        self.trace: list[str] = []
        self.counts: Counter[str] = Counter()

    def run(self, steps: int) -> None:
        with ExitStack() as stack:
            self._admin = stack.enter_context(self._connect("test", "postgres"))
            stack.callback(self._clean_up)
            self._set_up(stack)
            statements, chance = Statements(self._chance, self._alone), self._chance
            for step in range(steps):
                late = ENDING_DECODING if self._way == "triggers" or step > 0.7 * steps else ()
                kind = chance.choice(WRITES if chance.random() < 0.7 else MIGRATIONS + late)
                self._play(kind, statements.draw(kind), together=chance.random() < 0.5)
                if self._is_hiding and chance.random() < 0.3:
                    self._check()
                elif chance.random() < 0.12:
                    turns = [self._kill, self._stop] if self._bridge else [self._start] * 2
                    chance.choice([*turns, self._check])()
            self._check()

    def _connect(self, role: str, database: str) -> Any:
        return psycopg.connect(self._server.url_of(role, database), autocommit=True)

    def _set_up(self, stack: ExitStack) -> None:
        role, admin = self._role, self._admin
        if not rows(admin, "SELECT 1 FROM pg_roles WHERE rolname = 'app'"):
            admin.execute("CREATE ROLE app LOGIN")
        rights = "REPLICATION IN ROLE app" if self._way == "decoding" else ""
        admin.execute(f"CREATE ROLE {role} LOGIN {rights}")
        for database in (role, f"{role}_alone"):
            admin.execute(f"CREATE DATABASE {database} OWNER app")
        self._taken, self._alone = (
            stack.enter_context(self._connect("app", name)) for name in (role, f"{role}_alone")
        )
        self._taken.execute(f"""GRANT CREATE ON DATABASE {role} TO {role};
            ALTER DEFAULT PRIVILEGES GRANT SELECT, TRIGGER ON TABLES TO {role}""")
        for database in (self._taken, self._alone):
            database.execute(_TABLES)
        self._note_versions()
        SyncMemory.open(self._store).close()
        self._check()
        assert self._decodes() == (self._way == "decoding")

    def _clean_up(self) -> None:
        self._kill()
        slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
        self._admin.execute(f"{slots} WHERE database = '{self._role}'")

    def _decodes(self) -> bool:
        with self._connect("test", self._role) as db:
            return rows(db, "SELECT decodes FROM crdtmem.crdtmem_takes")[0]

    # ------------------------------------------------------------------ the application

    def _table(self) -> list[dict[str, Any]]:
        is_there = rows(self._alone, "SELECT to_regclass('t')")[0]
        return rows(self._alone, "SELECT to_jsonb(t.*) FROM t") if is_there else []

    def _note_versions(self) -> set[tuple[str, str]]:
        table = self._table()
        now = {(str(row["id"]), _plain(row, with_virtual=False)) for row in table}
        self._versions |= {version for _, version in now} | {_plain(row) for row in table}
        return now

    def _play(self, kind: str, statements: list[str], *, together: bool) -> None:
        before = self._note_versions()
        try:
            with self._alone.transaction():
                for statement in statements:
                    self._alone.execute(statement)
                    now = self._note_versions()
        except psycopg.Error:
            self.counts["steps that fail without a take"] += 1
            return
        self.trace.append("; ".join(statements))
        for statement in [self.trace[-1]] if together else statements:
            self._taken.execute(statement)
        self.counts["writes" if kind in WRITES else "migrations"] += 1
        self._is_hiding |= kind in HIDING
        if kind in WRITES and not self._is_hiding:
            self._written += now - before

    # ------------------------------------------------------------------ the bridge

    def _start(self, *more: str) -> None:
        self.trace.append(f"start {more}")
        url = self._server.url_of(self._role, self._role)
        command = [sys.executable, "-m", "crdtmem", "bridge", url, "--take=t", "--as=events"]
        command += ["--space=shop", f"--node={self._store}", "--timeout-ms=60000", *more]
        with (self._folder / f"{self._role}.log").open("ab") as log:
            self._bridge = subprocess.Popen(
                command, stdout=log, stderr=log, env=child_environment()
            )
        if not more:
            wait_until(lambda: rows(self._admin, _SESSIONS, self._role), "bridge's connection")

    def _stop(self) -> None:
        self._end("stops", subprocess.Popen.terminate)

    def _kill(self) -> None:
        self._end("kills", subprocess.Popen.kill)

    def _end(self, name: str, signal: Any) -> None:
        if self._bridge is None:
            return
        assert self._bridge.poll() is None, self.log()
        self.trace.append(name)
        self.counts[name] += 1
        signal(self._bridge)
        self._bridge.wait()
        self._bridge = None
        wait_until(lambda: not rows(self._admin, _SESSIONS, self._role), "end of its sessions")
        with self._connect("test", self._role) as db:
            db.execute("UPDATE crdtmem.crdtmem_takes SET held_until = now()")

    def log(self) -> str:
        return (self._folder / f"{self._role}.log").read_text()

    def _check(self) -> None:
        """Let a bridge catch up, and compare its events with the table and its versions."""
        self._stop()
        self._start("--once")
        code, self._bridge = self._bridge.wait(), None
        assert code == 0, self.log()
        with SyncMemory.open(self._store) as memory:
            events = list(_events(memory.space("shop").stream("t")))
            rejected = list(_events(memory.space("shop", "bridges").stream("rejected")))
        values = [_plain(one.value) for one in events if one.value is not None]
        invented = set(values) - self._versions
        assert not invented, f"no row was ever {[one[:300] for one in invented]}"
        latest = {one.key: one.value for one in events}
        held = {key: _plain(value) for key, value in latest.items() if value is not None}
        assert held == {str(row["id"]): _plain(row) for row in self._table()}
        arrived = {_plain(one.value, with_virtual=False) for one in events if one.value is not None}
        missing = Counter(key for key, version in self._written if version not in arrived)
        refused = Counter(one.value["key"] for one in rejected[self.counts["rejections"] :])
        assert not missing - refused, f"changes are lost: {missing - refused}"
        self.counts.update({"checks": 1, "checks while decoding": self._decodes()})
        self.counts["changes looked for"] += len(self._written)
        self.counts["events"], self.counts["rejections"] = len(events), len(rejected)
        self._written, self._is_hiding = [], False


def _events(stream: Any) -> Iterator[Any]:
    after = None
    while True:
        page = stream.read(after=after)
        yield from page.events
        if page.ended:
            return
        after = page.cursor


def run_trial(server: Postgres, way: str, seed: int, folder: Path, steps: int) -> Counter[str]:
    """Run one seed and return its counts; a failure has the steps and the bridge's log as notes."""
    trial = Trial(server, way, seed, folder)
    try:
        trial.run(steps)
    except Exception as error:
        error.add_note("\n".join([f"{way}, seed {seed}:", *trial.trace, trial.log()]))
        raise
    return trial.counts


def main() -> None:
    seeds = range(*map(int, sys.argv[1:] or ["10"]))
    with Postgres(*DECODING) as server, tempfile.TemporaryDirectory() as folder:
        for way in WAYS:
            counts = [run_trial(server, way, seed, Path(folder), 120) for seed in seeds]
            print(way, json.dumps(sum(counts, Counter()), sort_keys=True), flush=True)


if __name__ == "__main__":
    main()
