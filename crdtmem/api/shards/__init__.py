"""What the API knows of shards.

``tenants`` finds a space's shard, ``answers`` merges answers, and ``one_store`` says that a store
lacks the other shards.
"""
