"""Replicated memory for fleets of AI agents: written locally, converging in every region.

``Memory.open`` opens a full replica inside your process, ``connect`` uses the replica of a node;
both have the interface ``MemoryProtocol``. ``attach`` opens a store that other processes use too.
``SyncMemory``, ``connect_sync`` and ``attach_sync`` do the same without ``await``. ``Shared`` is
for programs with several event loops. All public functions, classes and errors can be imported
from here::

    from crdtmem import Memory, connect

Each name is loaded on first use.
"""

from __future__ import annotations

import importlib
from typing import Any, Final

# Modules, each with the names that it exports. A result is listed under the module that defines it,
# where ``integrations.result_classes`` looks for it. Editors and type checkers read
# ``__init__.pyi``, which ``python -m tests.tools.generated_source`` writes from this table.
_EXPORTS: Final = """
api.backend ChangeFeed
api.blob Blob
api.document_conflict DocumentConflict
api.facts.claim_input Said
api.facts.conflicts Disagreement
api.facts.decision Decision DecisionPolicy Proposal
api.facts.fact Claim Fact Verdict
api.facts.facts Facts Remembered settle
api.facts.hits Recalled Recollection
api.facts.instructions Instruction
api.facts.judging Judged
api.facts.prompt Assembled LeftOut
api.facts.reader Found
api.files.files FileVersion Files
api.files.records FileInfo
api.handles BoundedCounter Counter Document Flag Log Map Register Set
api.facts.spread SpreadFacts
learning.counts Learned
learning.extractor Extractor NewFact
learning.failed_turns FailedTurn
api.models Merge
api.moved_facts MovedFacts
api.select Item Selected
api.session MemoryProtocol OpenTransaction Session
api.space Space
api.streams.event_time EventTime
api.streams.groups Group GroupConsumer
api.streams.shared SharedSubscription
api.streams.stream Stream
api.streams.subscription Subscription
api.streams.views CountBy LastEvents Summary count_events latest_per_key open_calls
api.streams.windows DayWindows SessionWindows TimeWindows TopicWindows Window
api.tasks.tasks Task TaskCounts Tasks
api.versions KeyHistory Version
api.undo.run Undone
client.client Client connect
crdt.limits Limits
crdt.edits.values ABSENT
crdt.policy Policy
crdt.space_names parse_space space_text
crdt.streams.event Event EventsRead
crdt.version_vector Context Observed
errors Closed ConditionFailed ConfigError CrdtmemError Defect DurabilityTimeout Forbidden
errors ForkDetected FrameTooLarge HistoryGap InsufficientRights InvalidToken InvalidValue
errors LeaseLost LimitExceeded LocalError MalformedFrame NotCaughtUp NotCovered Overloaded
errors ProtocolMismatch QuotaExceeded RemoteError ReplicaHalted SiblingLimit StoreCorrupt
errors StoreError StoreFailed StoreFull StoreLocked StoreReadOnly StoreVersion Unauthenticated
errors Undecided UnknownName Unreachable WrongCluster WrongShard
hosting.attach attach
teams.answers UndoneAgent
teams.topic Finding
teams.team Team
agent.agent_memory AgentMemory
agent.conversation Conversation
agent.memories Memories
agent.turn Turn
memory.memory Memory
learning.model_extractor ModelExtractor
learning.model_judge ModelJudge
recall.pair_screen PairScreen
replica.changes Change Lagging Part
replica.read_results Conflict EntryView Reading
replica.subjects.mentions Mention
replica.transaction Committed WriteOptions
synchronous Shared SyncClient SyncMemory attach_sync connect_sync
synchronous.handles SyncBlob SyncBoundedCounter SyncChangeFeed SyncCounter SyncDocument SyncFacts
synchronous.handles SyncFiles SyncFlag SyncLog SyncMap SyncRegister SyncSession SyncSet SyncSpace
synchronous.handles SyncSharedSubscription SyncSpreadFacts SyncStream SyncSubscription
version __version__
"""
_HOMES: Final = {
    name: f"crdtmem.{module}"
    for module, *names in map(str.split, _EXPORTS.strip().splitlines())
    for name in names
}

__all__ = sorted(_HOMES)


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'crdtmem' has no attribute {name!r}")
    return getattr(importlib.import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES})
