"""Handlers of the verbs that manage API keys and read the audit log.

The map for a new key has ``name``, ``author``, and where they differ from the defaults ``kind``,
``role``, ``spaces``, ``trust``, ``expires_us`` and ``certificate``. A revocation with
``descendants`` also revokes the keys that were created with the revoked key, and with those.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from crdtmem.api.wire.values import number_form, require
from crdtmem.node.access.audit import MOST_LISTED, Audit
from crdtmem.node.access.gate import Gate, invalid_key_error
from crdtmem.node.access.grant import Grant
from crdtmem.node.access.tokens import named_id
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of

_OWNER: Final = ""
"""Recorded as the author of changes by the node's owner, who has no grant."""


def access_verbs(gate: Gate, audit: Audit) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_AccessVerbs(gate, audit))


def _author_of(grant: Grant | None) -> str:
    return _OWNER if grant is None else grant.author


class _AccessVerbs:
    """The handlers, over the API keys and the audit log of one node."""

    def __init__(self, gate: Gate, audit: Audit) -> None:
        self._gate, self._records = gate, gate.records
        self._audit = audit

    def api_keys(self, request: VerbRequest, used: bool) -> None:
        records = sorted(self._records, key=lambda record: (record.created_us, record.key_id))
        shown = list(map(self._records.shown, records))
        if used:
            uses = self._gate.last_uses(), self._audit.last_uses()
            for key in shown:
                key["used_us"] = max(one.get(key["id"], 0) for one in uses) or None
        request.set_result(shown)

    async def create_api_key(
        self, request: VerbRequest, wanted: Any, secret: str
    ) -> dict[str, Any]:
        require(type(wanted) is dict, "the description of an API key")
        grant = request.grant
        created_with = "" if grant is None else grant.key_id
        token, record = await self._records.create(
            wanted, _author_of(grant), self._gate.now_us(), created_with, secret
        )
        if grant is not None and grant.has_ended():
            # The caller's key ended during this request, so the new key must not outlive it.
            await self._records.revoke(record.key_id, _OWNER, self._gate.now_us())
            raise invalid_key_error()
        return {**self._records.shown(record), "key": token}

    async def revoke_api_key(
        self, request: VerbRequest, named: str, descendants: bool
    ) -> dict[str, Any]:
        key_id, by = named_id(named), _author_of(request.grant)
        self._gate.require_revocable(key_id)
        records, at_us = self._records, self._gate.now_us()
        record = await records.revoke(key_id, by, at_us)
        found = (
            await records.revoke_descendants(key_id, by, at_us)
            if descendants
            else records.valid_descendants(key_id, at_us)
        )
        return {**records.shown(record), "descendants": list(map(records.shown, found))}

    def audit(self, request: VerbRequest, limit: int, action: str) -> None:
        number_form("the limit of the audit log", 1, MOST_LISTED).decode(limit)
        request.set_result(self._audit.latest(limit, action))

    def record(self, request: VerbRequest, action: str, details: str, result: str) -> None:
        self._audit.note_from_console(action, details, request.grant)(result[:60])
        request.set_result(None)
