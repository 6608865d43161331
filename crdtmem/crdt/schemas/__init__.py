"""JSON Schemas, with which an application says how its values merge and what its events hold.

* ``models``: makes the schema of a Pydantic model, a dataclass or a TypedDict.
* ``keywords``: refuses the schemas for merges that replicas could not follow alike.
* ``declared``: answers a merge's questions about one part of a value.
* ``schema_cost``, ``pattern_cost``: estimate the time that a schema and its patterns take to check.
"""
