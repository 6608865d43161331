"""Shares one store among processes: one hosts it, and all connect to the host.

``attach`` is the public function. ``candidate`` decides which process is the host, ``host`` opens
the store there and serves it on a control socket, and ``inspection`` answers for its status.
``reading_copy`` copies a store that may not be written. ``postgres`` shares a store on PostgreSQL.
Imports ``node.rpc``, ``node.handlers``, ``node.health``, ``memory`` and ``client``.
"""
