"""The command line as a door: each call is one command with ``--json``, in the test's process."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from crdtmem.api.transfer.export import from_json, to_json
from crdtmem.cli import main
from crdtmem.cli.exit_codes import EXIT_REFUSED
from crdtmem.crdt.policy import OPTIONAL, Policy
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import UnknownName, error_from_code
from tests.product_model.answers import as_json
from tests.product_model.calls import Call, NotOffered
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.base import Answer, Door, Parts, Translations, in_json

COMMANDS = Translations()
_FLAGS = {"tags": "tag", "count": "limit", "kinds": "kind", "due_us": "due"}


def run_command(*words: Any, **options: Any) -> list[Any]:
    """Run a command, and return the objects that it printed. Raises the error that it names."""
    flags = [flag for name, value in options.items() for flag in _flags(name, value)]
    printed, told = io.StringIO(), io.StringIO()
    with redirect_stdout(printed), redirect_stderr(told):
        try:
            main([*map(str, words), *flags, "--json"])
        except SystemExit as ended:
            code = ended.code
    found = [from_json(json.loads(line)) for line in printed.getvalue().splitlines()]
    if code and found and type(found[-1].get("error")) is dict:
        error = found[-1]["error"]
        assert error["code"] not in ("usage", "defect"), (words, flags, error)
        raise error_from_code(error["code"], error["message"], error["hint"], error["details"])
    is_unfinished = words[:2] == ("tasks", "wait") and found[-1]["state"] != "done"
    assert code == (EXIT_REFUSED if is_unfinished else 0), (
        words,
        flags,
        code,
        found,
        told.getvalue(),
    )
    return found


def _flags(name: str, value: Any) -> list[str]:
    flag = "--" + _FLAGS.get(name, name).replace("_", "-")
    if value is None or value is False:
        return []
    if value is True:
        return [flag]
    if name == "metadata":
        return [f"{flag}={key}={_typed(one)}" for key, one in value.items()]
    if name == "instruction":
        return [f"{flag}={'@'.join(value)}"]
    if name == "weights":
        return [f"--weight={part}={weight / 1_000}" for part, weight in value.items()]
    if type(value) in (list, tuple):
        return [f"{flag}={one}" for one in value]
    return [f"{flag}={_typed(value) if type(value) is dict else value}"]


def _typed(value: Any) -> str:
    return json.dumps(to_json(value))


class Command(Door):
    name = "command line"

    def answer(self, call: Call) -> Answer:
        return COMMANDS.answer(self, call)

    def lines(self, *words: Any, **options: Any) -> list[Any]:
        """Run a command at the node, and return all objects that it printed."""
        where = {"node": self.socket, "timeout_ms": PATIENCE_MS}
        if self.key is not None:
            key_file = self.cluster.folder.with_name("key")
            key_file.touch(0o600)
            key_file.write_text(self.key)
            where |= {"node": self.http, "key_file": key_file}
        return run_command(*words, **where, **options)

    def run(self, *words: Any, **options: Any) -> Any:
        """Run a command that prints one object."""
        (printed,) = self.lines(*words, **options)
        return printed

    def facts(self, parts: Parts, verb: str, *words: Any, **options: Any) -> Any:
        """Run ``crdtmem facts VERB`` in the scopes and the session of a call."""
        command = ["facts", verb] if verb not in ("recall", "prompt", "drift") else [verb]
        writes = verb in ("add", "update", "delete", "delete-all", "resolve", "relate")
        by = parts.by if writes else {}
        return self.run(*command, parts.space_text, *words, **by, **parts.scopes, **options)


def _without(value: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: item for name, item in value.items() if name not in names}


# ------------------------------------------------------------------ values


@COMMANDS.of(
    "handle.set", "handle.enable", "handle.disable", "handle.increment", "handle.decrement",
    "handle.reset", "handle.add", "handle.remove", "handle.discard", "handle.clear",
    "handle.append", "handle.delete", "handle.mint", "handle.burn", "handle.consume",
    "handle.release", "handle.transfer",
)  # fmt: skip
def _write(door, parts, *values, observed=None, ttl_ms=None):
    if parts.method == "remove" and parts.datatype in ("map", "log"):
        raise NotOffered
    words = "set", parts.space_text, parts.key, *map(_typed, values)
    given = {"type": parts.datatype, "operation": parts.method, "observed": observed}
    return in_json(door.run(*words, **given, ttl_ms=ttl_ms, **parts.by))


@COMMANDS.of("space.put")
def _put(door, parts, key, value):
    return in_json(door.run("set", parts.space_text, key, _typed(value), **parts.by))


@COMMANDS.of("handle.read")
def _read(door, parts, as_of=None, last=None):
    given = {"type": parts.datatype, "as_of": as_of, "last": last}
    read = door.run("get", parts.space_text, parts.key, **given, siblings=True)
    return in_json(_without(read, "as_of", "before"))


@COMMANDS.of("handle.history")
def _history(door, parts):
    return in_json(door.run("history", parts.space_text, parts.key, type=parts.datatype))


@COMMANDS.of("space.all_keys")
def _keys(door, parts):
    listed = door.run("list", parts.space_text, limit=1_000)["keys"]
    return in_json({row["key"]: row["datatypes"] for row in listed})


@COMMANDS.of("spaces")
def _spaces(door, parts):
    return in_json(door.run("list")["spaces"])


@COMMANDS.of("count")
def _count(door, parts, prefix):
    return in_json(door.run("select", space_text(prefix), "--count")["count"])


@COMMANDS.of("select")
def _select(door, parts, prefix):
    def shown(page):
        return [{"space": one.space, "key": one.key, **as_json(one.reading)} for one in page]

    return in_json(door.run("select", space_text(prefix), "--limit=1000")["items"], shown)


@COMMANDS.of("usage")
def _usage(door, parts, space):
    return in_json(_without(door.run("usage", space_text(space)), "space"))


@COMMANDS.of("space.conflicts")
def _conflicts(door, parts):
    listed = door.run("conflicts", parts.space_text)["conflicts"]
    return in_json([_without(conflict, "path") for conflict in listed])


@COMMANDS.of("space.policy")
def _policy(door, parts):
    return in_json(door.run("policy", parts.space_text)["policy"], Policy.as_shown)


@COMMANDS.of("space.set_policy")
def _set_policy(door, parts, policy):
    chosen = {name: getattr(policy, name) for name in policy.chosen}
    limits = {name: chosen[name] for name in OPTIONAL if name in chosen}
    lifted = [name for name, limit in limits.items() if limit is None]
    removed = {f"no_{name}": True for name in lifted if not name.startswith("quota")}
    quotas = [name.removeprefix("quota_") for name in lifted if name.startswith("quota")]
    switches = {name: one for name, one in chosen.items() if type(one) is bool}
    flags = {name if is_on else f"no_{name}": True for name, is_on in switches.items()}
    given = {"resolver": chosen.get("resolver"), **limits, **removed, "no_quota": quotas, **flags}
    with TemporaryDirectory() as folder:
        if policy.schema is not None:
            given["schema"] = Path(folder, "schema.json")
            given["schema"].write_text(policy.schema, encoding="utf-8")
        return in_json(door.run("policy", parts.space_text, **given))


# ------------------------------------------------------------------ facts


@COMMANDS.of("facts.add", "facts.delete", "facts.update", "facts.history", "facts.recall")
def _about_a_fact(door, parts, *words, **options):
    if callable(options.get("rerank")):
        raise NotOffered
    if options.get("kind") == "":
        options |= {"kind": None, "without": "kind"}
    return in_json(door.facts(parts, parts.method, *words, **options))


@COMMANDS.of("facts.assemble")
def _assemble(door, parts, question, budget_tokens, **options):
    if "events" in options:
        raise NotOffered
    return in_json(door.facts(parts, "recall", question, budget=budget_tokens, **options)["prompt"])


@COMMANDS.of("facts.prompt")
def _prompt(door, parts, messages, budget_tokens):
    if any(one["role"] != "user" for one in messages):
        raise NotOffered
    texts = [one["content"] for one in messages]
    return in_json(door.facts(parts, "prompt", *texts, budget=budget_tokens))


@COMMANDS.of("facts.set")
def _set_fact(door, parts, subject, predicate, value, **said):
    stated = {"subject": subject, "predicate": predicate, "object": _typed(value)}
    return in_json(door.facts(parts, "add", **stated, only=True, **said))


@COMMANDS.of("facts.relate")
def _relate(door, parts, fact_id, relation, other):
    return in_json(door.facts(parts, "relate", fact_id, relation, other))


@COMMANDS.of("facts.conflicts_page")
def _conflicts_page(door, parts):
    return in_json(door.facts(parts, "conflicts")["facts"], lambda page: page.facts)


@COMMANDS.of("facts.resolve")
def _resolve(door, parts, fact_id, dot):
    return in_json(door.facts(parts, "resolve", fact_id, claim=dot))


@COMMANDS.of("facts.delete_all")
def _delete_all(door, parts, where=None):
    return in_json(door.facts(parts, "delete-all", where=where))


@COMMANDS.of("facts.get")
def _get_fact(door, parts, fact_id, as_of=None):
    try:
        return in_json(door.facts(parts, "get", fact_id, as_of=as_of))
    except UnknownName:
        return in_json(None)


@COMMANDS.of("facts.get_all", "facts.search")
def _list_facts(door, parts, *words, where=None, limit=100, everybody=None):
    asked = {"where": where, "limit": limit, "everybody": everybody}
    page = door.facts(parts, "search" if words else "list", *words, **asked)
    return in_json(page["facts"], lambda found: found.facts)


@COMMANDS.of("facts.conflicts", "facts.drift", "facts.as_of")
def _some_facts(door, parts, *words):
    return in_json(door.facts(parts, parts.method.replace("_", "-"), *words)["facts"])


@COMMANDS.of("facts.count")
def _count_facts(door, parts):
    return in_json(door.facts(parts, "count")["count"])


@COMMANDS.of("move_facts")
def _move_facts(door, parts, space, dry_run=False):
    moved = door.run("facts", "move", space_text(space), dry_run=dry_run)
    return in_json(_without(moved, "space", "dry_run"))


@COMMANDS.of("facts.instructions.write")
def _write_instruction(door, parts, name, text):
    words = "facts", "instructions", "write", parts.space_text, name, text
    return in_json(door.run(*words, **parts.by))


@COMMANDS.of("facts.instructions.versions", "facts.instructions.names")
def _show_instructions(door, parts, *name):
    return in_json(door.run("facts", "instructions", "show", parts.space_text, *name)[parts.method])


# ------------------------------------------------------------------ files, streams, tasks


@COMMANDS.of("files.list")
def _list_files(door, parts):
    return in_json(door.run("files", "list", parts.space_text)["files"])


@COMMANDS.of("files.read")
def _read_file(door, parts, path):
    return in_json(door.run("files", "read", parts.space_text, path)["text"])


@COMMANDS.of("files.history")
def _file_history(door, parts, path):
    return in_json(door.run("files", "history", parts.space_text, path)["versions"])


@COMMANDS.of("stream.publish")
def _publish(door, parts, value, kind="", key="", answers="", basis=None):
    if not isinstance(basis, Context | None):
        raise NotOffered
    words = "stream", "publish", parts.space_text, parts.key, _typed(value)
    return in_json(door.run(*words, kind=kind, key=key, answers=answers, basis=basis, **parts.by))


@COMMANDS.of("stream.rule")
def _rule(door, parts, kind, **rule):
    file = door.cluster.folder.with_name("rule.json")
    file.write_text(json.dumps(rule))
    return in_json(door.run("stream", "rule", parts.space_text, parts.key, kind, file))


@COMMANDS.of("stream.read")
def _replay(door, parts, key=""):
    return in_json(door.run("stream", "replay", parts.space_text, parts.key, key=key))


@COMMANDS.of("stream.groups")
def _groups(door, parts):
    groups = door.run("stream", "groups", parts.space_text, parts.key)["groups"]
    return in_json({name: group["cursor"] for name, group in groups.items()})


@COMMANDS.of("stream.group", "stream.lag")
def _group(door, parts, name):
    group = door.run("stream", "groups", parts.space_text, parts.key, group=name)["groups"][name]
    if parts.method == "lag":
        return in_json(group["behind"])
    shown = [group["cursor"], group.get("consumers", [])]
    return in_json(shown, lambda found: (found.cursor, found.consumers))


@COMMANDS.of("stream.forget")
def _forget(door, parts, group):
    return in_json(door.run("stream", "groups", parts.space_text, parts.key, forget=group))


@COMMANDS.of("space.audit")
def _audit(door, parts, key):
    events = door.run("audit", key, space=parts.space_text)["events"]
    return in_json([_without(event, "space") for event in events])


@COMMANDS.of("tasks.add")
def _add_task(door, parts, value, **options):
    if parts.by.get("about"):
        raise NotOffered
    words = "tasks", "add", parts.space_text, _typed(value)
    for name in [name for name in options if name.endswith("_ms")]:
        options[name.removesuffix("_ms")] = f"{options.pop(name)}ms"
    if "due_us" in options:
        options["due_us"] = as_text(options["due_us"])
    return in_json(door.run(*words, worker=parts.by["author"], **options))


@COMMANDS.of("tasks.claim")
def _claim(door, parts, *, kinds, for_ms, timeout_ms):
    given = {"kinds": kinds, "for": f"{for_ms}ms", "worker": parts.by["author"]}
    return in_json(door.run("tasks", "claim", parts.space_text, **given)["task"])


@COMMANDS.of("tasks.extend")
def _extend(door, parts, claim, for_ms):
    extended = door.run("tasks", "extend", parts.space_text, claim, f"--for={for_ms}ms")
    return in_json(extended["until_us"])


@COMMANDS.of("tasks.done")
def _done(door, parts, claim, result):
    door.run("tasks", "done", parts.space_text, claim, _typed(result))
    return in_json(None)


@COMMANDS.of("tasks.release")
def _release(door, parts, claim, error=None):
    door.run("tasks", "release", parts.space_text, claim, error=error)
    return in_json(None)


@COMMANDS.of("tasks.cancel", "tasks.remove", "tasks.retry")
def _change_task(door, parts, name):
    door.run("tasks", parts.method, parts.space_text, name)
    return in_json(None)


@COMMANDS.of("tasks.get", "tasks.wait", "tasks.counts")
def _show_tasks(door, parts, *name):
    try:
        return in_json(door.run("tasks", parts.method, parts.space_text, *name))
    except UnknownName:
        return in_json(None)


@COMMANDS.of("tasks.list")
def _list_tasks(door, parts, state=None):
    return in_json(door.run("tasks", "list", parts.space_text, state=state)["tasks"])


# ------------------------------------------------------------------ persons and authors


@COMMANDS.of("mentions")
def _subject(door, parts, *, about):
    # The command also lists what names the person's data as its evidence, as ``derived`` does.
    entries = [
        {**entry, "matched": [why for why in entry["matched"] if why != "evidence"]}
        for entry in door.run("subject", about)["entries"]
    ]
    return in_json([entry for entry in entries if entry["matched"]])


@COMMANDS.of("erase")
def _erase(door, parts, subject, reason):
    return in_json(door.run("erase", subject, reason=reason, yes=True)["id"])


@COMMANDS.of("erasures")
def _erasures(door, parts):
    return in_json(door.run("receipt")["erasures"])


@COMMANDS.of("undo")
def _undo(door, parts, *, author, since, space, dry_run=False):
    given = {"as": parts.by["author"], "trust": parts.by["trust"], "dry_run": dry_run}
    named = None if space is None else space_text(space)
    undone = door.run("undo", author=author, since=as_text(since), space=named, **given)
    return in_json(undone["keys"])
