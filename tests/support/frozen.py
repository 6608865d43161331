"""Freezes the modules that a fork server has imported; the last one that it preloads.

A node collects garbage when it starts. That would write to every object that it inherits, and
so copy the memory that it shares with the server.
"""

import gc

gc.collect()
gc.freeze()
