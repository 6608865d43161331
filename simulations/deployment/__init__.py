"""Simulates a deployment that a TOML file describes, on the production code with its defaults.

``description`` reads and checks the file, ``run`` plays it, and ``command`` is
``python -m simulations plan``.
"""
