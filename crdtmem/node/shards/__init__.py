"""Makes a node a member of one shard: its file, its record, and its part in a split."""
