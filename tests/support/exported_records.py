"""Writes exported records again without an import's planner, also into a pure replica."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from crdtmem.api.transfer.export import Record, check_record, record_options
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.limits import Limits
from crdtmem.replica.transaction import Operation, Transaction, check_space


def record_transaction(records: Iterable[Record], limits: Limits) -> Transaction:
    """Return one transaction that writes these records again. They must share author and trust.

    Its operation id is a hash of the records' dots, so that a retry of the same group counts once;
    ``import_events`` recognises single records. Raises ``InvalidValue`` for a malformed record.
    """
    listed = [check_record(record) for record in records]
    first = listed[0]
    identity = hashlib.blake2b(digest_size=16)
    transaction = Transaction(author=first.get("author", ""), trust=first.get("trust", 0))
    for record in listed:
        identity.update(repr((record.get("dot"), record["operation"])).encode())
        transaction.add(
            Operation(
                check_space(record["space"], limits),
                DATATYPES[record["type"]].code,
                record["key"],
                record["operation"],
                tuple(record["arguments"]),
                record_options(record),
            )
        )
    if all("dot" in record for record in listed):
        transaction.operation_id = identity.digest()
    return transaction
