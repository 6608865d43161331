"""Names the modules that are measured, and the tests that are run against them."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.support.capabilities import ROOT

PARTS: Final = {
    "datatypes": "crdtmem/crdt/datatypes/*.py",
    "causal delivery": "crdtmem/replica/causal_delivery.py",
    "sync": "crdtmem/sync/*.py",
    "membership": "crdtmem/membership/*.py",
    "erasure": "crdtmem/*/subjects/*.py",
    "access": "crdtmem/node/access/*.py",
}

_TESTS: Final = (
    "crdt/datatypes", "crdt/streams", "sync", "membership", "replica/subjects", "runtime/subjects",
    "node/access", "replica/test_causal_delivery.py", "replica/test_replica*.py",
    "api/**/test_subjects.py", "api/test_marks.py", "api/test_export_of_person.py",
    "api/test_space.py", "api/test_open_document*.py", "api/facts/test_facts.py",
    "api/facts/test_verdicts.py", "api/facts/test_revival.py", "api/streams/test_stream.py",
    "api/streams/test_shared.py", "client/test_routed_erasure.py", "coordination/test_rights.py",
    "runtime/streams/test_retention*.py", "regressions/test_*_anomalies.py",
    "regressions/test_admission_of_newcomers.py", "regressions/test_cluster_founding.py",
    "regressions/test_copied_stores.py", "regressions/test_event_gaps.py",
    "regressions/test_eviction.py", "regressions/test_facts.py",
    "regressions/test_garbage_collection.py", "regressions/test_operation_ids.py",
    "regressions/test_replica_id_change.py", "regressions/test_rescue.py",
    "crdt/test_table_walks.py", "replica/test_packed_upkeep.py", "replica/test_held_names.py",
    "replica/test_expiry_prolonging.py", "replica/staging/test_trust.py",
    "api/facts/test_concurrent_adds.py", "node/kafka/test_gone_records.py",
)  # fmt: skip
"""Only the default tests among these run. All default tests would catch more, and take longer."""

PYTEST_OPTIONS: Final = ("-n0", "-q", "-pno:cacheprovider", "--tb=no", "--assert=plain")


def modules(part: str) -> list[Path]:
    """Return the source files of a part."""
    return sorted(ROOT.glob(PARTS[part]))


def chosen_tests() -> list[str]:
    """Return the files and folders of tests, as arguments for pytest."""
    return [str(path) for pattern in _TESTS for path in sorted((ROOT / "tests").glob(pattern))]
