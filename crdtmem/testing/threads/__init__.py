"""Runs the threads of programs in turn with the virtual loop, so that they freeze and die too."""
