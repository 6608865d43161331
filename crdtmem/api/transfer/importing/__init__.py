"""Imports the files of this and other products; ``writing`` is the entry point."""
