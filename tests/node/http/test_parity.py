"""Each argument of a verb or a Python method is one of its route, or has a reason here.

A route's arguments are the fields of its body and query, the variables of its path, and its
headers. ``test_parity_arguments`` tests those that have code of their own.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final, get_args

from crdtmem.api import handles
from crdtmem.api.blob import Blob
from crdtmem.api.facts import Facts, Said
from crdtmem.api.facts.instructions import Instructions
from crdtmem.api.files import Files
from crdtmem.api.session import MemoryProtocol, SessionOptions
from crdtmem.api.space import Space
from crdtmem.api.streams.shared import SharedSubscription
from crdtmem.api.streams.stream import Stream
from crdtmem.api.tasks.tasks import Tasks
from crdtmem.api.wire.verbs import VERBS
from crdtmem.node.http.models.requests import OPERATIONS
from crdtmem.node.http.route_table import ROUTES

_ROUTES: Final = {route.name: route for route in ROUTES}

_HANDLES: Final = {
    handles.Register: "register", handles.Flag: "flag", handles.Counter: "counter",
    handles.BoundedCounter: "bounded_counter", handles.Set: "set", handles.Map: "map",
    handles.Log: "log", handles.Document: "document", handles.FactParts: "fact", Stream: "stream",
}  # fmt: skip
"""A method of these has the route of the operation of its name, unless ``_ROUTE_OF`` names one."""

_CLASSES: Final = (
    MemoryProtocol, Space, Facts, Instructions, Blob, Files, Tasks, SharedSubscription, *_HANDLES,
)  # fmt: skip

_ROUTE_OF: Final = {
    "MemoryProtocol": "changes=changes commit=transact transaction=transact session=transact "
    "made_from=transact "
    "conflicts=list_conflicts count=count_items select=select_items erase=erase erasures=erasures "
    "export=export get_many=read_many history=history_register joined=read_context "
    "wait_for=read_context keys=list_register mentions=find_mentions moment=find_moment "
    "move_facts=move_facts read=read_register read_events=read_events read_log=read_log "
    "read_member=read_map receipt=receipt spaces=list_spaces usage=usage undo=undo",
    "Space": "all_keys=list_keys keys=list_register conflicts=list_conflicts get=read_register "
    "delete=delete_register get_many=read_many put=put_register put_many=transact "
    "policy=read_policy set_policy=put_policy audit=audit_run",
    "Facts": "add=facts_add set=facts_add update=facts_update resolve=facts_resolve "
    "delete=facts_delete delete_all=facts_delete_all get=facts_get get_all=facts_list "
    "every=facts_list as_of=facts_list of=facts_list search=facts_search count=facts_count "
    "conflicts=facts_conflicts conflicts_page=facts_conflicts drift=facts_drift "
    "disagreements=facts_disagreements history=facts_history nearest=facts_nearest "
    "verdict=facts_verdict relate=facts_relate recall=facts_recall assemble=facts_assemble "
    "prompt=facts_prompt",
    "Instructions": "current=instructions_current require=instructions_current "
    "names=instructions_list versions=instructions_versions write=instructions_write",
    "Blob": "read=read_blob size=read_blob write=write_blob delete=delete_blob",
    "Files": "list=files_list read=files_read as_of=files_read view=files_view write=files_write "
    "history=files_history create=files_change str_replace=files_change insert=files_change "
    "rename=files_change purge=files_change delete=files_delete conflict=list_conflicts "
    "settle=settle_conflict",
    "Tasks": "add=tasks_add claim=tasks_claim extend=tasks_change done=tasks_change "
    "release=tasks_change cancel=tasks_change remove=tasks_change retry=tasks_change "
    "get=tasks_get wait=tasks_get list=tasks_list counts=tasks_counts",
    "SharedSubscription": "take=groups_take seek=groups_take commit=groups_commit fail=groups_fail "
    "holds=groups_fail close=groups_leave lag=groups_read",
    "Stream": "read=read_events end=read_events subscribe=groups_take group=groups_read "
    "lag=groups_read groups=groups_list list_groups=groups_list view=read_view "
    "summary=read_summary",
    "BoundedCounter": "held=read_bounded_counter",
    "Set": "contains=read_set",
    "Map": "remove=change_map",
    "Document": "load=read_document",
}

_WITHOUT_ROUTE: Final = {
    "it makes a handle or another local object, which a path stands for": "MemoryProtocol.space "
    "Space.blob Space.bounded_counter Space.counter Space.document Space.flag Space.handle "
    "Space.log Space.map Space.multi_value Space.register Space.set Space.stream",
    "it concerns the caller's process": "MemoryProtocol.close MemoryProtocol.draw_number "
    "MemoryProtocol.now_us SharedSubscription.pause SharedSubscription.resume",
    "it runs a function of the caller": "Facts.decided_by Facts.judge Facts.keep_judging "
    "Tasks.work Stream.work Document.edit Facts.settle Space.settle Space.update",
    "it is a step of another method, whose route takes it": "MemoryProtocol.find_facts "
    "MemoryProtocol.recall MemoryProtocol.read_updates MemoryProtocol.erasures_digest "
    "Facts.drift_filter SharedSubscription.refresh",
    "the caller computes it from a document's Yjs updates": "Document.append_text "
    "Document.replace_text Document.splice_text Document.conflicts "
    "Document.settle",
    "it only saves a request": "Tasks.done_and_claim",
    "it is the operation `set` of the attribute `rule KIND`": "Stream.rule",
    "HTTP lacks it, as docs/http.md says": "Tasks.guard",
}

_NAMED_OTHERWISE: Final = {
    # In every route.
    "at_least": "X-Context", "timeout_ms": "X-Timeout-Ms", "after": "cursor", "fact_id": "id",
    "task": "claim", "stream": "key", "operation_id": "Idempotency-Key",
    # In one method or verb.
    "MemoryProtocol.session.author": "X-Author", "MemoryProtocol.session.trust": "X-Trust",
    "MemoryProtocol.made_from.context": "X-Made-From",
    "MemoryProtocol.session.about": "X-About", "MemoryProtocol.session.after": "X-Context",
    "MemoryProtocol.session.durability": "X-Durability", "MemoryProtocol.receipt.identity": "id",
    "MemoryProtocol.commit.transaction": "operations", "MemoryProtocol.mentions.since": "since_us",
    "MemoryProtocol.get_many.space": "reads", "MemoryProtocol.get_many.keys": "reads",
    "MemoryProtocol.wait_for.context": "at_least", "Space.get_many.keys": "reads",
    "Space.put_many.values": "operations", "Facts.as_of.moment": "as_of",
    "Facts.relate.fact": "id", "Facts.verdict.other_id": "other",
    "Facts.resolve.expect": "observed",
    "Facts.set.name": "predicate", "Facts.set.value": "object",
    "Tasks.get.name": "claim", "SharedSubscription.commit.transaction": "operations",
    "SharedSubscription.fail.event": "dot", "SharedSubscription.holds.event": "dot",
    "SharedSubscription.seek.cursor": "seek", "Stream.group.name": "group",
    "Set.contains.element": "member", "Map.get.path": "member", "Map.update.members": "values",
    "Map.apply.operation": "name", "Files.as_of.moment": "as_of", "Files.view.lines": "first",
    "Files.purge.folder": "path", "Files.settle.conflict": "dots", "Files.settle.content": "parts",
    "commit.transaction": "operations", "events.timeout_ms": "wait_ms", "wait.context": "at_least",
    "subscribe.limit": "limit_batches", "mentions.sources": "based_on", "facts.scopes": "user",
    "count_facts.scopes": "user", "recall.scopes": "user", "recall.least": "min_score",
    "spaces.selection": "prefix",
}  # fmt: skip

_WITHOUT_FIELD: Final = {
    "it is a function, or loads a model in the caller's process": "Facts.add.extract "
    "Facts.recall.rerank Facts.assemble.rerank Facts.assemble.count_tokens Facts.prompt.rerank "
    "MemoryProtocol.move_facts.progress Stream.summary.summarize",
    "it says when to call a function of the caller": "Stream.summary.every",
    "the caller puts it in place of an absent value": "Space.get.default Map.get.default "
    "Log.pop.default",
    "it is the whole body": "Blob.write.data Space.set_policy.policy create_api_key.key",
    "headers carry it": "MemoryProtocol.commit.options commit.options commit.traceparent",
    "each of its values has a route": "Facts.get.key Facts.delete.key index.action rotate.action "
    "index.space keys.datatype MemoryProtocol.undo.dry_run",
    "the operation `change` takes its value": "Register.set.base",
    "only the console's page of a user does without events": "mentions.with_events",
    "only the console's page of a user does without older entries": "mentions.newest",
    "a prompt fills it with the agents of its topics": "team_records.agents",
    "the route lists the conflicts of all files": "Files.conflict.path",
    "the route always lists them": "MemoryProtocol.conflicts.merged",
    "other groups read pages of events, and commit a cursor": "Stream.subscribe.shared",
    "the node chooses the buckets of its consumers": "MemoryProtocol.read_events.buckets",
    "the body is shared with the verb that lists, and a count has no page": "count.after "
    "count.limit count.newest count.near count.metric count.resolver count_facts.after "
    "count_facts.limit",
    "only clients and nodes of shards send it": "subscribe.map_version create_api_key.secret "
    "erase.id erase.sources erase.places_elsewhere",
    "it belongs to the form of the body": "spaces.most spaces.limit recall.further_options",
    "it names the register in which the route waits for its own request": "await_task.key",
}


def _names_in(table: dict[str, str]) -> set[str]:
    return {name for names in table.values() for name in names.split()}


def _fields_of(model: Any) -> set[str]:
    """Return the fields of a model, or of all models of a union."""
    if hasattr(model, "model_fields"):
        return {field.alias or name for name, field in model.model_fields.items()}
    return {name for part in get_args(model) for name in _fields_of(part)}


def _arguments_of(name: str) -> set[str]:
    route = _ROUTES[name]
    in_path = [*re.findall(r"\{(\w+)\}", route.path), *["datatype"] * bool(route.datatype)]
    return {*in_path, *route.headers, *_fields_of(route.body), *_fields_of(route.query)}


def _offered(owner: type, method: str) -> set[str] | None:
    """Return the arguments of a method's route; ``None`` if it has none."""
    routes = dict(pair.split("=") for pair in _ROUTE_OF.get(owner.__name__, "").split())
    if method in routes:
        return _arguments_of(routes[method])
    if (datatype := _HANDLES.get(owner)) is None:
        return None
    if method in ("get", "read", "history"):
        return _arguments_of(f"{'history' if method == 'history' else 'read'}_{datatype}")
    for model in OPERATIONS[datatype]:
        if get_args(model.model_fields["operation"].annotation) == (method,):
            return _fields_of(model) - {"operation"}
    return None


def _parameters_of(method: Any) -> list[str]:
    further = {"said": Said.__annotations__, "options": SessionOptions.__annotations__}
    names: list[str] = []
    for one in [*inspect.signature(method).parameters.values()][1:]:
        if one.kind is not one.VAR_KEYWORD:
            names.append(one.name)
        else:
            names += _parameters_of(Facts.recall) if one.name == "more" else further[one.name]
    return names


def _methods() -> Iterator[tuple[str, Any, set[str] | None]]:
    for owner in _CLASSES:
        for name, method in inspect.getmembers(owner, inspect.isfunction):
            if not name.startswith("_"):
                yield f"{owner.__name__}.{name}", method, _offered(owner, name)


def _calls() -> Iterator[tuple[str, list[str], set[str]]]:
    """Yield each method and verb that has a route, its arguments, and those of the route."""
    for name, method, offered in _methods():
        if offered is not None:
            yield name, _parameters_of(method), offered
    for verb in VERBS.values():
        if not verb.no_route:
            route = verb.asked_by or verb.name
            yield verb.name, [part.name for part in verb.parts], _arguments_of(route)


def test_every_method_has_a_route_or_a_reason() -> None:
    lacking = {name for name, _, offered in _methods() if offered is None}
    assert sorted(lacking ^ _names_in(_WITHOUT_ROUTE)) == []


def test_every_argument_is_one_of_its_route_or_has_a_reason() -> None:
    lacking, renamed = set(), set()
    for call, arguments, offered in _calls():
        for name in set(arguments) - offered:
            entry = f"{call}.{name}" if f"{call}.{name}" in _NAMED_OTHERWISE else name
            if _NAMED_OTHERWISE.get(entry) in offered:
                renamed.add(entry)
            else:
                lacking.add(f"{call}.{name}")
    assert sorted(lacking ^ _names_in(_WITHOUT_FIELD)) == []
    assert sorted(_NAMED_OTHERWISE.keys() - renamed) == []
