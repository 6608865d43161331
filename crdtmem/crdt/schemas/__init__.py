"""JSON Schemas, with which an application says how its values merge and what its events hold.

* ``texts``: keeps a policy's schema as JSON text. ``api.models`` makes that of a model.
* ``keywords``: refuses the schemas for merges that replicas could not follow alike.
* ``declared``: answers a merge's questions about one part of a value.
* ``schema_cost``, ``pattern_cost``: estimate the time that a schema and its patterns take to check.
"""
