"""Brings data out of a memory and into it: ``export``, ``importing`` and ``copy_memory``."""
