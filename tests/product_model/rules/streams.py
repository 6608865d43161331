"""Rules for streams: events, their rules, groups, views, summaries and the audit."""

from __future__ import annotations

from collections import Counter
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

from crdtmem import (
    CountBy,
    DayWindows,
    EventTime,
    SessionWindows,
    TimeWindows,
    count_events,
    latest_per_key,
    open_calls,
)
from tests.product_model.calls import IT, MEMORY, each
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import Event, Space
from tests.product_model.step import Step, rule

RUNS = ("run-1", "run-2")
GROUPS = ("auditors", "billing")
_ZONE = "Europe/Berlin"
_TIMES = ("2026-03-28T23:30:00Z", "2026-03-29T21:59:00Z", "2026-03-29T22:00:00Z", "no time")
"""Both ends of a day of 23 hours in the zone, and the beginning of the next day."""
_HOUR_US = 3_600_000_000


def check_stream(step: Step, space: Space) -> None:
    found = step.read(MEMORY.space(*space).stream(STREAM).read()).events
    shown = [(one.dot, one.value, one.kind, one.key, one.answers, one.about) for one in found]
    expected = [
        (one.dot, one.value, one.kind, one.key, one.answers, tuple(filter(None, [one.person])))
        for one in step.model.streams[space].events
    ]
    step.expect(shown, expected)


def note(step: Step, key: str, **value: Any) -> Event:
    """Publish a note with a new text, and return its model."""
    value = {"text": step.text("event"), **value}
    dot = step.write(step.marked.stream(STREAM).publish(value, kind="note", key=key))["dot"]
    by = step.author, step.person, step.product.step_times_us[-1]
    step.model.streams[step.labels].events.append(event := Event(dot, value, "note", key, *by))
    return event


def _dots(events: Any) -> list[str]:
    return [event["dot"] if type(event) is dict else event.dot for event in events]


def _standing(step: Step) -> list[Event]:
    """Return the events that count in views and summaries."""
    events = step.model.streams[step.labels].events
    return [event for event in events if not event.is_undone and event.kind != "undo"]


def _open_calls(step: Step) -> list[Event]:
    events = _standing(step)
    answered = {event.answers for event in events}
    return [event for event in events if event.kind == "call" and event.dot not in answered]


@rule
def publish(step: Step) -> None:
    """Publish a note, a call with what it stood on, or the result of an open call."""
    held, text = step.model.streams[step.labels], step.text("event")
    kind, key, value = step.one_of("note", "call", "result"), step.one_of(*RUNS), text
    stored, more, calls = text, {}, _open_calls(step)
    if kind == "call":
        value = {"card": "4111", "text": text}
        stored = {**value, "card": "***"} if held.rule_version else value
        recall = step.space.facts.of(user=step.user).recall("What is known?", count=2)
        more["basis"] = step.one_of(step.cluster.settle(), step.product.embedded(recall))
    elif kind == "result" and calls:
        key, more["answers"] = calls[0].key, calls[0].dot
    dot = step.write(step.marked.stream(STREAM).publish(value, kind=kind, key=key, **more))["dot"]
    by = step.author, step.person, step.product.step_times_us[-1]
    held.events.append(Event(dot, stored, kind, key, *by, more.get("answers", "")))
    check_stream(step, step.labels)
    step.expect(_dots(step.read(step.space.stream(STREAM).read(last=1)).events), [dot])


@rule
def set_stream_rule(step: Step) -> None:
    held, stream = step.model.streams[step.labels], step.space.stream(STREAM)
    schema = {"type": "object", "required": ["text"]}
    version = held.rule_version + 1
    step.write(stream.rule("call", version=version, schema=schema, masked=["card"]), role="admin")
    held.rule_version = version
    step.refused(step.authored.stream(STREAM).publish("no object", kind="call"), "invalid_value")
    step.write(stream.set("owner", "support"))
    check_stream(step, step.labels)


@rule
def publish_under_formats_and_patterns(step: Step) -> None:
    """A rule takes a mail to many, and by default a time without a zone, but no other text."""
    stream, address = step.authored.stream(STREAM), r"^[a-z0-9.]{1,64}@[a-z.]{1,253}\.[a-z]{2,63}$"
    fields = {"sent": {"format": "date-time"}, "to": {"items": {"pattern": address}}}
    terms = step.one_of({}, {}, {"formats": True}, {"limits": False})
    rule = {"version": step.product.step_times_us[-1], "schema": {"properties": fields}, **terms}
    step.write(stream.rule("mail", **rule), role="admin")
    to = [f"first.last{number}@team.example.com" for number in range(40)]
    mail = {"text": step.text("event"), "sent": "2026-01-02T03:04:05", "to": to}
    for wrong in ({"sent": "some day"}, {"to": [*to, "nobody"]}):
        step.refused(stream.publish(mail | wrong, kind="mail"), "invalid_value")
    if terms.get("formats"):
        step.refused(stream.publish(mail, kind="mail"), "invalid_value")
        mail["sent"] += "Z"
    dot = step.write(step.marked.stream(STREAM).publish(mail, kind="mail"))["dot"]
    by = step.author, step.person, step.product.step_times_us[-1]
    step.model.streams[step.labels].events.append(Event(dot, mail, "mail", "", *by))
    check_stream(step, step.labels)


@rule
def consume(step: Step) -> None:
    """Take some events for a group, which may have read at another node last time."""
    held, stream = step.model.streams[step.labels], step.space.stream(STREAM)
    group, most = step.one_of(*GROUPS), step.one_of(1, 3, 100)
    unread = [dot for dot in _dots(held.events) if dot not in held.groups.get(group, ())]
    paused = IT.pause(), IT.take(timeout_ms=0), IT.resume()
    taking = IT.lag(), IT.take(most, timeout_ms=0), IT.cursor
    _, none, _, lag, taken, _ = step.read(each(stream.subscribe(group), *paused, *taking))
    step.expect((none, lag, _dots(taken)), ([], len(unread), unread[:most]))
    if not taken:
        return
    taken, _, _ = step.write(each(stream.subscribe(group), taking[1], IT.commit(), IT.close()))
    held.groups.setdefault(group, set()).update(_dots(taken))
    held.ahead.pop(group, None)
    step.expect(sorted(step.read(stream.groups())), sorted(held.groups))
    at_end = IT.seek(step.read(stream.end())), IT.take(timeout_ms=0)
    step.expect(step.read(each(stream.subscribe(group), *at_end)), [None, []])


def forget_groups(step: Step) -> None:
    """Forget all groups of the stream, which a cut would leave with a gap."""
    held = step.model.streams[step.labels]
    for group in sorted(held.groups):
        step.write(step.space.stream(STREAM).forget(group))
        del held.groups[group]
        held.ahead.pop(group, None)


@rule
def cut_stream(step: Step) -> None:
    """Forget the groups, and delete all events."""
    held, stream = step.model.streams[step.labels], step.space.stream(STREAM)
    forget_groups(step)
    if held.events:
        step.write(stream.cut(step.read(stream.end())))
        held.cut += held.events
        held.events.clear()
    check_stream(step, step.labels)


@rule
def view_stream(step: Step) -> None:
    events, stream = _standing(step), step.space.stream(STREAM)
    step.expect(step.read(stream.view(count_events)), len(events))
    kinds = dict(Counter(event.kind for event in events))
    step.expect(step.read(stream.view(CountBy("kind"))), kinds)
    latest = {key: event.dot for key, event in step.read(stream.view(latest_per_key)).items()}
    step.expect(latest, {event.key: event.dot for event in events})
    step.expect(list(step.read(stream.view(open_calls))), _dots(_open_calls(step)))
    run = step.one_of(*RUNS)
    own = _dots(event for event in step.model.streams[step.labels].events if event.key == run)
    step.expect(_dots(step.read(stream.read(key=run)).events), own)
    step.expect(_dots(step.read(step.space.audit(run))), own)


@rule
def view_windows(step: Step) -> None:
    """Count events by the times that they name, which come in any order."""
    for _ in range(2):
        note(step, step.one_of(*RUNS), at=step.one_of(*_TIMES))
    named = [(one.key, one.value) for one in _standing(step) if type(one.value) is dict]
    texts = [(key, value["at"]) for key, value in named if value.get("at") in _TIMES[:-1]]
    times = sorted(
        (key, datetime.fromisoformat(at).astimezone(ZoneInfo(_ZONE))) for key, at in texts
    )
    time, stream = EventTime("at", otherwise="skip"), step.space.stream(STREAM)

    def counted(view: Any) -> dict[Any, int]:
        return {(one.key, one.start, one.end): one.value for one in step.read(stream.view(view))}

    def us(moment: datetime) -> int:
        return int(moment.timestamp()) * 1_000_000

    days = [(key, at.replace(hour=0, minute=0)) for key, at in times]
    by_day = Counter((key, us(day), us(day + timedelta(days=1))) for key, day in days)
    step.expect(counted(DayWindows(_ZONE, time=time)), dict(by_day))
    hours = [(key, us(at) - us(at) % _HOUR_US) for key, at in times]
    by_hour = Counter((key, start, start + _HOUR_US) for key, start in hours)
    step.expect(counted(TimeWindows(_HOUR_US // 1_000, time=time)), dict(by_hour))
    sessions: list[list[Any]] = []
    for key, at in times:
        if not sessions or sessions[-1][0] != key or us(at) - sessions[-1][2] > _HOUR_US:
            sessions.append([key, us(at), 0, 0])
        sessions[-1][2:] = us(at), sessions[-1][3] + 1
    by_gap = {tuple(session[:3]): session[3] for session in sessions}
    step.expect(counted(SessionWindows(_HOUR_US // 1_000, time=time)), by_gap)


@rule
def summarize(step: Step) -> None:
    """Keep a summary that tells of each person in the events."""
    if not _standing(step):
        publish(step)
    events, seen = _standing(step), []
    text = " ".join(step.text("summary", person) for person in sorted({e.person for e in events}))

    def summary_of(former: Any, new: Any) -> str:
        seen.append(_dots(new))
        return text

    call = step.authored.stream(STREAM).summary(summary_of, version=len(step.model.tags))
    step.expect(step.write(call)["value"], text)
    step.expect((step.read(call).value, seen), (text, [_dots(events)]))
