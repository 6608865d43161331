"""Handlers of the control protocol's verbs, shared by the ``http`` and ``rpc`` packages."""
