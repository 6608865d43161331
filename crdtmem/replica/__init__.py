"""One replica: stages transactions, commits them in groups, publishes and reads them.

Pure: no sockets, clocks or randomness. Imports ``crdt``.
"""
