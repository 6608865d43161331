"""A receipt holds only as a whole, with all members, and under their own keys."""

from __future__ import annotations

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from crdtmem.api.shards.answers import merged_receipt
from crdtmem.crdt.datatypes import SHAPES
from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.subjects import ERASURE, erasure_of, record_value
from crdtmem.crdt.table import State
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.runtime.signing import signer_of
from crdtmem.runtime.subjects.receipts import (
    acknowledgement,
    faults_of,
    fingerprint,
    is_erasure_report,
    keys_in,
    receipt_of,
    statement_of,
)
from crdtmem.runtime.subjects.waits import SILENT_MEMBER_REASON
from crdtmem.store import open_store

_MEMBERS = (1, 2, 3)


def _receipt(
    signed: tuple[int, ...] = _MEMBERS,
    joined_since: tuple[int, ...] = (),
    evicted: tuple[int, ...] = (),
    **fields: Any,
) -> dict[str, Any]:
    """Return a receipt of three members, of which some have signed."""
    value = record_value(b"secret", "alice", (), "asked", "dpo", 5)
    erasure = erasure_of(ERASURE + "one", 1 << 64 | 7, value)
    assert erasure is not None
    erased = ErasedSubjects(1, DEFAULT_LIMITS)
    erased.erasures["one"] = erasure
    signers = {replica: signer_of(open_store("memory:")) for replica in _MEMBERS}
    for replica in signed:
        key, signature = signers[replica](acknowledgement(9, erasure, replica, 6, _MEMBERS))
        names = [f"{member:016x}" for member in _MEMBERS]
        said = {"at_us": 6, "key": key, "members": names, "signature": signature}
        erased.done.setdefault("one", {})[replica] = said
    epoch = SimpleNamespace(
        members=(members := {*_MEMBERS, *joined_since} - {*evicted}),
        present=members,
        away=set(),
        is_member=True,
        records=dict.fromkeys(
            (*_MEMBERS, 4), SimpleNamespace(features=FEATURES, is_short_lived=False)
        ),
        name_of="n{}".format,
        name_or_id="n{}".format,
    )
    state = State(SHAPES)
    engine: Any = SimpleNamespace(
        replica=SimpleNamespace(erased=erased, shard=None),
        epoch=epoch,
        state=state,
        cluster_id=9,
        replica_id=1,
    )
    receipt = receipt_of(engine, "one")
    return _sealed(receipt | fields, signers[1])


def _sealed(receipt: dict[str, Any], sign: Callable[[bytes], tuple[bytes, bytes]]) -> Any:
    key, signature = sign(statement_of(receipt))
    return {**receipt, "key": key.hex(), "signature": signature.hex()}


def test_receipt_of_all_members_is_valid_and_names_former_ones() -> None:
    receipt = _receipt()
    keys = keys_in(receipt)
    assert faults_of(receipt, keys) == faults_of(receipt, None, fingerprint(keys)) == []
    assert receipt["not_covered"]["former_members"] == [{"replica": f"{4:016x}", "node": "n4"}]
    assert "alice" not in json.dumps(receipt)


def test_any_altered_character_invalidates_a_receipt() -> None:
    text = json.dumps(_receipt())
    for position in range(0, len(text), 7):
        other = "1" if text[position] == "0" else "0"
        altered = text[:position] + other + text[position + 1 :]
        try:
            given = json.loads(altered)
        except ValueError:
            continue
        if given != json.loads(text):
            assert faults_of(given), position


def test_missing_member_is_named_even_if_the_issuer_leaves_it_out() -> None:
    assert faults_of(_receipt((1, 2))) == ["the member 0000000000000003 has not acknowledged"]
    whole, forger = _receipt(), signer_of(open_store("memory:"))
    rows = [row for row in whole["acknowledgements"] if row["replica"] != f"{3:016x}"]
    forged = _sealed({**whole, "acknowledgements": rows}, forger)
    assert "the member 0000000000000003 has not acknowledged" in faults_of(forged)


def test_member_evicted_before_it_signed_is_not_covered_by_a_valid_receipt() -> None:
    receipt = _receipt((1, 2), evicted=(3,))
    assert faults_of(receipt, keys_in(receipt)) == []
    assert [one["node"] for one in receipt["not_covered"]["former_members"]] == ["n3", "n4"]
    assert faults_of(_receipt((1,), evicted=(3,))) == [f"the member {2:016x} has not acknowledged"]


def test_only_the_issuer_can_list_a_missing_member_as_former() -> None:
    pending = _receipt((1, 2))
    edited = pending | {
        "pending": [],
        "not_covered": _receipt((1, 2), evicted=(3,))["not_covered"],
    }
    assert faults_of(edited) == ["the receipt was changed after it was signed"]
    forger = signer_of(open_store("memory:"))
    for issuer in (1, 3):
        assert faults_of(_sealed(edited | {"issuer": f"{issuer:016x}"}, forger))


def test_issuer_cannot_leave_a_member_out_without_listing_it() -> None:
    assert faults_of(_receipt((1, 2), pending=[])) == [f"the member {3:016x} has not acknowledged"]


def test_foreign_keys_are_recognised() -> None:
    known, foreign = _receipt(), _receipt()
    assert faults_of(foreign) == []
    assert len(faults_of(foreign, keys_in(known))) == len(_MEMBERS)
    assert len(faults_of(foreign, None, fingerprint(keys_in(known)))) == 1


@pytest.mark.parametrize("given", [None, [], {}, {"receipt": 2}, {"receipt": 1}])
def test_anything_else_is_no_receipt(given: Any) -> None:
    assert faults_of(given)


def test_member_that_joined_after_all_acknowledgements_is_still_awaited() -> None:
    receipt = _receipt(joined_since=(4,))
    assert faults_of(receipt) == [f"the member {4:016x} has not acknowledged"]
    assert receipt["waits"] == {f"{4:016x}": SILENT_MEMBER_REASON}


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({}, "a key that is not that of"),
        ({"reason": "other"}, "n2 did not sign this"),
        ({"cluster": f"{8:016x}"}, "n2 did not sign this"),
        ({"acknowledgements": []}, "no member has acknowledged"),
        ({"waits": {"copies": "of tasks"}}, "may be left: of tasks"),
    ],
)
def test_new_signature_hides_no_fault(changed: dict[str, Any], words: str) -> None:
    forged = _sealed(_receipt() | changed, signer_of(open_store("memory:")))
    assert words in "\n".join(faults_of(forged))


def test_receipt_of_shards_needs_every_part_unchanged() -> None:
    parts = [_receipt(shard=number, shards=[0, 1]) for number in (0, 1)]
    whole = merged_receipt(parts)
    assert faults_of(whole, None, fingerprint(keys_in(whole))) == []
    for arguments, words in (
        ((parts[0],), "only the part of shard 0"),
        ((merged_receipt(parts[:1]),), "shard 1 has not got"),
        ((whole | {"reason": "other"},), "was changed"),
        ((whole, None, "other"), "not other"),
        ((whole, keys_in(parts[0])), "shard 1: the key of"),
    ):
        assert words in faults_of(*arguments)[0]


def test_report_needs_all_its_parts() -> None:
    report = {"at_us": 1, "members": [], "key": b"", "signature": b""}
    assert is_erasure_report(report)
    assert not any(map(is_erasure_report, [None, *[report | {name: None} for name in report]]))
