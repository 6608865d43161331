"""Keeps a local folder and the files of a space equal, in both directions: ``crdtmem folder``.

- ``mirror`` decides what to do, without any input or output; ``steps`` are the actions that it asks
  for.
- ``driver`` carries out these steps, and ``service`` runs it whenever folder or space change.
- ``deletions`` groups deletions into runs, and ``deletion_guard`` delays, refuses or undoes them.
- ``each`` makes a request for many paths at once.
- ``disk`` reads and replaces files, and ``observer`` tells the mirror which of them have changed.
- ``journal`` remembers the content that folder and space last had in common.
- ``ignore`` keeps files out of the space by patterns, and finds secrets.
- ``resend`` writes the files again into a memory that has lost them.
- ``conformance`` has checks for any program that syncs two folders.
"""
