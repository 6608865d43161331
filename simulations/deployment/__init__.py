"""Simulates a deployment that a TOML file describes, on the production code with its defaults.

``description`` reads and checks the file. ``run`` plays it once: it builds the ``fleet``, starts
``writers`` and ``outages``, and counts ``traffic`` for the ``month``. ``comparison`` and ``page``
report on the runs of all durabilities, and ``command`` is ``python -m simulations plan``.
"""
