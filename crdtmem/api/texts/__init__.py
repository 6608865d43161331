"""Texts that several writers edit: the edits between two texts, and updates of documents.

Files and documents use it.
"""
