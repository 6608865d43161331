"""Learns facts from conversations in the background, by the public API alone.

``turns`` stores a turn together with the task to learn from it. ``learner`` works on these tasks:
it asks an ``Extractor``, and stores the answer as facts and verdicts.
"""
