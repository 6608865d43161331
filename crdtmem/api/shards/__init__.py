"""What the API knows of shards: ``tenants`` finds a space's shard, ``answers`` merges answers."""

__all__: list[str] = []
