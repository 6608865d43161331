"""Serves the clients of a simulated region with the handlers, API keys and audit log of a node."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any, Final

from crdtmem.errors import ConfigError
from crdtmem.hosting.host import client_verbs
from crdtmem.hosting.inspection import Inspection
from crdtmem.memory.memory import Memory
from crdtmem.node.access.audit import Audit
from crdtmem.node.access.gate import Gate
from crdtmem.node.access.reads import DailyReads
from crdtmem.node.access.rules import RULES
from crdtmem.node.access.tokens import draw_token
from crdtmem.node.handlers.access import access_verbs
from crdtmem.node.handlers.memory import quick_verbs
from crdtmem.node.handlers.request import VerbRequest
from crdtmem.node.handlers.state_gate import StateGate
from crdtmem.node.handlers.store import store_verbs
from crdtmem.node.rpc.connection import ControlService
from crdtmem.runtime.admission import AdmissionControl, Bounds

_AUDIT_RECORDS: Final = 5_000


def _refuse(_request: VerbRequest, _body: Any) -> None:
    raise ConfigError(
        "this request needs the gossip mesh or the process of a node, which simulated regions lack",
        hint="test it against `crdtmem node`",
    )


def node_service(memory: Memory, model: str, random: Random) -> ControlService:
    """Return the service of a memory. ``model`` names its embedding model for the greeting."""
    audit = Audit(memory, f"{memory.region}/{memory.region}", _AUDIT_RECORDS)
    gate = Gate(memory, DailyReads(audit.note_read))
    gate.records.draw_token = partial(draw_token, random.randbytes)
    admission = AdmissionControl(Bounds())
    verbs = {
        **dict.fromkeys(RULES, _refuse),
        **client_verbs(memory),
        **store_verbs(memory),
        **Inspection(memory, admission, lambda: len(service.connections)).verbs(),
        **access_verbs(gate, audit),
    }
    state_gate = StateGate(memory, audit.watch(verbs), quick_verbs(memory))

    def greeting() -> dict[str, Any]:
        return {
            "region": memory.region,
            "replica": memory.replica_id,
            "node": memory.region,
            "cluster": "",
            "pid": 0,
            "model": model,
            "limits": memory.limits.for_clients(),
            "time": [*memory._times()],
            **({"caught_up": False} if memory.engine.membership.state_wait.is_waiting else {}),
        }

    service: ControlService = ControlService(
        state_gate.handlers,
        greeting=greeting,
        frame_bytes=memory.limits.frame_bytes,
        quick=state_gate.quick,
        folds=lambda: memory.engine.state.folds.linked,
        admission=admission,
        gate=gate,
    )
    state_gate.on_change.append(gate.verbs_changed)
    for for_each_engine in gate.cancel_claims_of_ended_keys, state_gate.hold_until_caught_up:
        for_each_engine()
        memory.services.after_restart.append(for_each_engine)
    memory.services.after_restart.append(service.end_connections)
    return service
