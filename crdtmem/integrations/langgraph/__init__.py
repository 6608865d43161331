"""LangGraph's long-term memory and checkpoints in a memory that all processes and regions share.

``CrdtStore`` is a ``BaseStore``, ``CrdtSaver`` a checkpointer. Both take a ``Shared``, the URL that
one is made from, or an open memory.

- ``store`` has ``CrdtStore``. ``batch`` carries out its operations, ``shown`` remembers what a task
  has read, ``item_marks`` names an item's persons, ``large`` splits large items, and
  ``text_index`` embeds their texts.
- ``saver`` has ``CrdtSaver``. ``api.langgraph`` reads and deletes its checkpoints, ``listing``
  lists them, and ``writing`` stores them. ``transcripts`` has the lists of a ``TranscriptChannel``.
- ``branches`` joins the concurrent runs of a thread for one of the ``callers``, and ``line``
  records that. ``states`` joins each channel, by ``merged_messages``, ``merged_values`` or
  ``summaries``.
- ``serializer`` restricts what a checkpoint may hold to the classes that ``own_types`` finds, and
  ``moved_classes`` finds crdtmem's results under any module. ``old_forms`` completes old pickles.
- ``events`` writes the runs of graphs as events of a stream. ``users`` finds the user of a run,
  for all of these. ``runs`` keeps a run from storing erased data again.
- ``conformance`` has checks for any LangGraph store.
"""

from __future__ import annotations

from crdtmem.integrations.langgraph.saver import CrdtSaver
from crdtmem.integrations.langgraph.store import CrdtStore

__all__ = ["CrdtSaver", "CrdtStore"]
