"""Names the parts of a ``Memory`` that this package uses, since it lies below that class."""

from __future__ import annotations

from typing import Protocol

from crdtmem.api.backend import InternalBackend
from crdtmem.history.time_travel import HistoryReader
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.search import SearchService
from crdtmem.recall.shared_vectors import SharedVectors
from crdtmem.runtime.admission import AdmissionControl
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.task_reads import LocalTaskReads


class MemoryParts(InternalBackend, Protocol):
    """An embedded memory, with the services that run beside its engine."""

    runtime: Runtime
    task_reads: LocalTaskReads
    slicer: Slicer
    admission: AdmissionControl | None
    histories: HistoryReader
    recall_indexer: RecallIndexer
    search_service: SearchService
    shared_vectors: SharedVectors
