"""The stored form of LangGraph's checkpoints, for the saver and the console; it needs no LangGraph.

- ``threads`` has the layout and the reads. ``chains`` and ``differences`` store what values share
  only once, and ``transcript_parts`` finds the parts of a transcript. ``keys`` names values and
  the registers that keep shared ones from being pruned. ``old_forms`` reads earlier layouts.
- ``leaves`` names the newest checkpoints and a thread's deletions, and ``lineage`` finds the bases
  of its branches. ``pruning`` deletes checkpoints, and ``copying`` copies a thread.
- ``read_ahead`` holds the first reads of a run, which a node makes in one request.
- ``item_spaces`` has the spaces of a store's items, for the store and for imports.
- ``plain_data`` decodes a value without running code, and ``view`` reads a checkpoint for people.
"""
