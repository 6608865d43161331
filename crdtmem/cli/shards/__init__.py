"""``crdtmem shards``: shows, runs and splits the shards of a memory, and configures their proxy."""
