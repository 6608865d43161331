"""Recall: searches the facts of a replica by words, by meaning and by context.

An index is a function of the documents in it, and is rebuilt whenever it is lost.
``space_index.SpaceIndex`` searches one space and knows neither facts, replicas nor clocks;
``indexer`` keeps the indexes up to date with memory, and ``search`` answers questions.
"""
