"""Undoes what one author wrote: each place gets back what it held before.

``scope`` names the spaces, ``find`` lists the author's keys, ``keys`` reads the versions of each,
and ``run`` commits the plans. ``places`` compares what a field holds with what it would hold
without the author; ``counters``, ``documents``, ``facts`` and ``streams`` do so for these
datatypes.
"""

from crdtmem.api.undo.run import Undone, undo

__all__ = ["Undone", "undo"]
