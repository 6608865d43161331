"""Runs the background jobs around facts: learners, comparisons, sweeps, judges and rules.

``job`` restarts a job and sets its failing items aside. ``problems`` stores what has failed, for
``crdtmem doctor`` and the console. ``following`` reads changes, and recovers from a gap.
"""
