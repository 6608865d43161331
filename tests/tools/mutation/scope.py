"""Names the modules that are measured, and the tests that are run against them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.capabilities import ROOT

_CORE_TESTS: Final = (
    "crdt/datatypes", "crdt/streams", "replication", "membership", "replica/subjects",
    "runtime/subjects", "node/access", "replica/test_causal_delivery.py",
    "replica/test_replica*.py", "api/**/test_subjects.py", "api/test_marks.py",
    "api/transfer/test_export_of_person.py", "api/test_space.py", "api/test_open_document*.py",
    "api/facts/test_facts.py", "api/facts/test_verdicts.py", "api/facts/test_revival.py",
    "api/streams/test_stream.py", "api/streams/test_shared.py", "client/test_routed_erasure.py",
    "coordination/test_rights.py", "runtime/streams/test_retention*.py",
    "replica/test_anomalies.py", "membership/test_admission_of_newcomers.py",
    "membership/test_cluster_founding.py", "node/belonging/test_copied_stores.py",
    "runtime/streams/test_event_gaps.py", "membership/test_eviction_cuts.py",
    "api/facts/test_facts_concurrent_changes.py", "membership/test_garbage_collection_stability.py",
    "replica/test_operation_ids.py", "runtime/test_replica_id_change.py",
    "membership/test_rescue_once.py", "crdt/test_table_walks.py", "replica/test_packed_upkeep.py",
    "replica/test_held_names.py", "replica/test_expiry_prolonging.py",
    "replica/staging/test_trust.py", "api/facts/test_concurrent_adds.py",
    "node/kafka/test_gone_records.py",
)  # fmt: skip
"""Only the default tests among these run. All default tests would catch more, and take longer."""


class Part(NamedTuple):
    """Patterns of modules below ``crdtmem``, and of their tests below ``tests``."""

    sources: tuple[str, ...]
    tests: tuple[str, ...] = _CORE_TESTS


CORE: Final = {
    "datatypes": Part(("crdt/datatypes/*.py",)),
    "causal delivery": Part(("replica/causal_delivery.py",)),
    "replication": Part(("replication/*.py",)),
    "membership": Part(("membership/*.py",)),
    "erasure": Part(("*/subjects/*.py",)),
    "access": Part(("node/access/*.py",)),
}
"""The parts of a run without ``--part``, whose score ``docs/benchmarks.md`` publishes."""

PARTS: Final = CORE | {
    "teams": Part(
        ("teams/*.py", "agent/team_member.py", "agent/team_state.py"),
        ("teams", "api/jobs", "node/http/pages/test_teams.py", "integrations/mcp/test_team.py"),
    ),
    "forgetting": Part(
        (
            "learning/forgetting.py", "learning/forget_requests.py", "learning/matters.py",
            "learning/edits.py", "api/facts/deletion.py", "api/facts/linked.py",
            "api/facts/orphans.py", "api/facts/markers.py", "api/facts/cuts.py",
            "learning/echoes.py", "learning/repetition.py",
            "memory/sweep.py", "memory/sweeper.py",
        ),
        (
            "learning/test_forget*.py", "learning/test_matters.py", "learning/test_edits.py",
            "learning/test_echoes.py", "api/facts/test_cuts.py", "memory/test_sweeper.py",
            "learning/test_relearning.py", "learning/test_learner_corrections.py",
            "api/facts/test_facts_deletion.py", "api/facts/test_linked.py",
            "api/facts/test_verdicts_endings.py", "api/facts/test_revival.py",
            "agent/test_memories.py", "agent/test_memory_tools.py",
        ),
    ),
    "folds": Part(
        (
            "crdt/folds.py", "crdt/fold_index.py", "membership/folding.py", "api/wire/folds.py",
            "node/http/shown_contexts.py",
        ),
        (
            "crdt/test_folds.py", "membership/test_folding.py",
            "replication/test_former_members.py", "client/test_folded_tokens.py",
            "node/http/test_shown_contexts.py", "api/test_lost_writes.py",
            "membership/test_eviction_compact.py",
        ),
    ),
    "postgres": Part(("hosting/postgres/*.py",), ("hosting/postgres",)),
}  # fmt: skip

_OPTIONS: Final = ("-n0", "-q", "-pno:cacheprovider", "--tb=no", "--assert=plain")


def is_core(parts: Sequence[str]) -> bool:
    """Return whether some parts all belong to the core."""
    return CORE.keys() >= {*parts}


def modules(*parts: str) -> list[Path]:
    """Return the source files of some parts, each once."""
    patterns = [pattern for part in parts for pattern in PARTS[part].sources]
    return _matches(ROOT / "crdtmem", patterns)


def pytest_arguments(parts: Sequence[str]) -> list[str]:
    """Return the options, files and folders with which pytest runs the tests of some parts."""
    # Most tests of the parts outside the core are slow ones.
    marks = [] if is_core(parts) else ["-m=not deep and not property"]
    patterns = [pattern for part in parts for pattern in PARTS[part].tests]
    return [*_OPTIONS, *marks, *map(str, _matches(ROOT / "tests", patterns))]


def _matches(folder: Path, patterns: Sequence[str]) -> list[Path]:
    return list(dict.fromkeys(path for one in patterns for path in sorted(folder.glob(one))))
