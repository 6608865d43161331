"""Simulator: runs production state machines in virtual time, from one seed.

``python -m simulations --help`` lists what it can do.
"""
