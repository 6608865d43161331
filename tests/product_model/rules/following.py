"""Rules for a bridge that writes the whole memory into PostgreSQL; they need a server."""

from __future__ import annotations

from typing import Any

from crdtmem.api.transfer.export import from_json
from crdtmem.crdt.version_vector import Context
from crdtmem.integrations.bridge.comparing import Difference, VerificationReport
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.postgres.target import PostgresTarget
from tests.product_model.doors.command import Command
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import Model
from tests.product_model.rules.values import compare_value, value_of
from tests.product_model.step import Step, rule
from tests.product_model.tables import query

_DAMAGES = (
    """UPDATE {}.crdtmem_values SET value = '"forged"'""",
    "DELETE FROM {}.crdtmem_values",
    "UPDATE {}.crdtmem_facts SET author = 'forger'",
    "DELETE FROM {}.crdtmem_events",
)


def follower_of(step: Step) -> Follower:
    """Return the bridge of the run at the node of the step: it goes on from wherever it stood."""
    target = PostgresTarget(step.product.record.server.url, schema=step.product.bridge_schema)
    return Follower(step.cluster.nodes[step.region].memory, target)


def _rows(step: Step, sql: str) -> list[tuple[Any, ...]]:
    found = query(step.product.record.server, sql.format(step.product.bridge_schema))
    step.product.check_not_erased(found, "the tables of the bridge")
    return found


def _verified(step: Step) -> VerificationReport:
    follower = follower_of(step)
    step.cluster.run(lambda: follower.run(verify=True, give_up_s=10))
    return follower.progress.report


def _differences(step: Step) -> list[Difference]:
    """Verify rows that nobody has damaged, and return what differs."""
    return _verified(step).differences


def check_followed(step: Step) -> None:
    """Let the bridge catch up, if the run has one, and compare its rows with the model."""
    product = step.product
    if not product.is_followed:
        return
    if step.one_of(True, False):
        words = "bridge", product.record.server.url
        product.door(Command, step.region).lines(*words, into=product.bridge_schema, once=True)
    else:
        step.cluster.run(lambda: follower_of(step).run(once=True, give_up_s=10))
    _compare_rows(step)
    has_new_policy, product.has_new_policy = product.has_new_policy, False
    if has_new_policy and (stale := _differences(step)):
        product.report("follower keeps the values of a former resolver", str(stale))


def _compare_rows(step: Step) -> None:
    model = step.model
    found = _rows(step, "SELECT space, type, key, value FROM {}.crdtmem_values")
    values = {(space, datatype, key): from_json(value) for space, datatype, key, value in found}
    for place in dict.fromkeys(one._replace(field=None) for one in model.places):
        if place.datatype not in ("fact", "verdict", "blob"):
            value = values.get(("/".join(place.space), *place[1:3]), value_of(Model(), place))
            compare_value(step, value, model, place)
    said = "coalesce(text, concat_ws(' ', subject, predicate, object ->> 0))"
    facts = _rows(step, f"SELECT space, user_id, id, {said}, metadata FROM {{}}.crdtmem_facts")
    for space, user in {(one.space, one.field) for one in model.places if one.datatype == "fact"}:
        texts = {row[2]: row[3] for row in facts if row[:2] == ("/".join(space), user)}
        claims = model.stored_facts(space, user)
        step.expect(sorted(texts), sorted(claims))
        assert all(text in claims[name] for name, text in texts.items()), (texts, claims)
    columns = "space, stream, dot, value, kind, key, headers"
    # The events of one transaction have one rank.
    order = "rank, replica, sequence"
    events = _rows(step, f"SELECT {columns} FROM {{}}.crdtmem_events ORDER BY {order}")
    for space, stream in model.streams.items():
        shown = [row[2:6] for row in events if row[:2] == ("/".join(space), STREAM)]
        step.expect(shown, [(one.dot, one.value, one.kind, one.key) for one in stream.events])


@rule
def follow(step: Step) -> None:
    """Begin or go on to follow; from now on each comparison of everything has the tables too."""
    if step.product.record.server is None:
        return
    step.product.is_followed = True
    check_followed(step)
    step.expect(_differences(step), [])


def _writes_between(before: Context, after: Context) -> int:
    return sum(after.vector.values()) - sum(before.vector.values())


@rule
def damage_followed_rows(step: Step) -> None:
    """Change rows behind the bridge's back: a verification mends as many, and the next one none."""
    before = step.cluster.context(step.region)
    follow(step)
    if step.product.is_followed:
        damaged = _rows(step, step.one_of(*_DAMAGES) + " RETURNING 1")
        mended = _verified(step).outcomes["mended"]
        # Nodes write by themselves, for example to move rights of budgets. The follower then writes
        # that row from the change feed, and the verification finds it whole.
        rewritten = _writes_between(before, step.cluster.context(step.region))
        assert len(damaged) - rewritten <= mended <= len(damaged), (mended, len(damaged), rewritten)
        _compare_rows(step)
        step.expect(_verified(step).differences, [])
