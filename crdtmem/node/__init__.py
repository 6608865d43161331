"""One region's process: its settings, and all code with sockets.

``handlers`` carry out the requests that ``rpc`` and ``http`` receive; ``peers`` holds the
connections to other nodes. Imports ``memory`` and the packages that ``memory`` may import.
"""
