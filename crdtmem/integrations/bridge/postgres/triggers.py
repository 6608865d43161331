"""Puts the triggers of a take on a table, and takes them off.

Adding them waits for the table's running writers, and later writers wait meanwhile. So it gives up
after half a second, before the server would look for a deadlock, and the bridge tries again.
"""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

from crdtmem.errors import ConfigError, Unreachable
from crdtmem.integrations.bridge.postgres.shape import GIVE_WAY, TableShape, trigger_name
from crdtmem.integrations.bridge.postgres.take import TakeTransaction, quote_literal

_logger = logging.getLogger(__name__)

OUTBOX_FULL: Final = "the outbox was full"
"""The reason of a gap after which running writers may still skip changes."""

_TRIGGERS: Final = """
SELECT tgrelid, tgrelid::regclass::text, tgname, tgenabled::text, tgargs, tgparentid <> 0,
    pg_has_role(relowner, 'USAGE')
FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid
WHERE starts_with(tgname, %(name)s) AND tgfoid = '{schema}.crdtmem_take'::regproc
"""


class _Trigger(NamedTuple):
    relation: int
    table: str
    name: str
    enabled: str
    arguments: bytes
    is_of_partition: bool
    is_owned: bool


async def _list_triggers(work: TakeTransaction) -> list[_Trigger]:
    return [_Trigger(*row) for row in await work.all(_TRIGGERS, name=trigger_name(work))]


async def triggers_are_intact(work: TakeTransaction, shape: TableShape, *, always: bool) -> bool:
    """Return whether the bridge's triggers are correctly installed and enabled on the table.

    Their arguments must name the current key columns, and no other table that this role owns may
    still have them. If ``always`` is true, they must be ``ENABLE ALWAYS`` triggers, which also fire
    under ``session_replication_role = replica``.
    """
    arguments = "".join(f"{one}\0" for one in (work.take, *shape.names)).encode()
    found = await _list_triggers(work)
    made = [one for one in found if not one.is_of_partition]
    names = _names(work.state.trigger_name)
    own = [one for one in found if one.relation in shape.members and one.name in names]
    return (
        work.state.relation == shape.oid
        and not any(one.is_owned and one.relation != shape.oid for one in made)
        and sum(one.relation == shape.oid for one in own) == 2
        and all(one.arguments == arguments for one in own)
        and all(one.enabled in ("A" if always else "AO") for one in own)
    )


def _names(name: str) -> tuple[str, str]:
    """Return the names of the trigger for rows, and of that for truncations."""
    return name, f"{name}_all"


async def add_triggers(work: TakeTransaction, shape: TableShape, reason: str = "") -> None:
    """Create or replace the bridge's triggers on the table, and drop them from any other table.

    Another table has them if, for example, the original one was renamed and replaced. ``reason``
    says why the take does not decode.
    """
    from psycopg import errors

    await drop_triggers(work, but=shape.oid)
    found = [one for one in await _list_triggers(work) if not one.is_of_partition]
    own = [one.name for one in found if one.relation == shape.oid]
    # A table that keeps its triggers could not become a partition of one with the same names.
    name = min(own, default=trigger_name(work) + (f"_{shape.oid}" if found else ""))
    (for_rows, for_all), table = _names(name.removesuffix("_all")), shape.table
    call = f"{work.schema}.crdtmem_take({', '.join(map(quote_literal, (work.take, *shape.names)))})"
    statements = (
        f"CREATE OR REPLACE TRIGGER {for_rows} AFTER INSERT OR UPDATE OR DELETE ON {table} "
        f"FOR EACH ROW EXECUTE FUNCTION {call}; "
        f"CREATE OR REPLACE TRIGGER {for_all} BEFORE TRUNCATE ON {table} "
        f"FOR EACH STATEMENT EXECUTE FUNCTION {call}; "
    )
    if shape.is_owned:
        always = "ENABLE ALWAYS TRIGGER"
        statements += f"ALTER TABLE {table} {always} {for_rows}, {always} {for_all}"
    else:
        _logger.warning(
            "this role does not own %s: only a verification finds what sessions with "
            "session_replication_role = replica write there",
            table,
        )
    try:
        await _alter_table(work, table, statements)
    except errors.InsufficientPrivilege as error:
        raise ConfigError(
            f"{table} needs triggers{reason and f', since {reason}'}, and PostgreSQL refuses them: "
            f"{error.diag.message_primary}",
            hint=f"GRANT SELECT, TRIGGER ON {table} and its partitions to the bridge's role; "
            "--remove ends the take",
        ) from None
    await work.set("trigger_name = %(name)s", name=for_rows)


async def drop_triggers(work: TakeTransaction, *, but: int = 0) -> list[str]:
    """Drop the bridge's triggers, except from the table whose OID is ``but``.

    Returns a description of each dropped trigger.
    """
    dropped = []
    for one in await _list_triggers(work):
        if one.is_of_partition or one.relation == but:
            continue
        statement = f"DROP TRIGGER {one.name} ON {one.table}"
        if one.is_owned:
            await _alter_table(work, one.table, statement)
            dropped.append(f"the trigger {one.name} on {one.table}")
        else:
            _logger.warning(
                "unless the bridge's functions are dropped too, the table's owner has to run: %s",
                statement,
            )
    return dropped


async def _alter_table(work: TakeTransaction, table: str, statements: str) -> None:
    """Run DDL that locks an application's table, waiting at most 500 ms for the lock.

    Raises ``Unreachable`` on a timeout, so that the bridge tries again.
    """
    from psycopg import errors

    try:
        await work.execute_verbatim(f"{GIVE_WAY}; {statements}")
    except errors.LockNotAvailable:
        raise Unreachable(
            f"another transaction keeps {table} locked",
            hint="the bridge tries again; pg_stat_activity shows long transactions",
            answered=True,
        ) from None
