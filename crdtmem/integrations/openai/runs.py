"""``Runs``: tells apart the runs that use one result of ``for_run``, and finds the caller's.

All contexts of a run share one ``usage``, also with the runs that its tools start by ``as_tool``.
So a run is known by that object and by the span of the tool that has started it, if any.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from agents import RunConfig

from crdtmem import AgentMemory, InvalidValue
from crdtmem.agent import is_in_tool, only_user
from crdtmem.integrations.openai.run import Run
from crdtmem.integrations.openai.runner import RunEnd, callbacks_around, span_of_tool
from crdtmem.integrations.openai.sub_run import SubRun
from crdtmem.integrations.openai.users import users_of

_Key = tuple[int, Any]


@dataclass(slots=True)
class _Entry:
    run: Run | SubRun
    usage: weakref.ref[Any]
    end: RunEnd | None = None


class Runs:
    """The runs in progress. Each leaves at its end, or at the latest with its context."""

    def __init__(
        self, memory: AgentMemory, user: str, conversation: str, config: RunConfig, message_id: str
    ) -> None:
        self.memory = memory
        self.given_user = user
        self._user = user or only_user(users_of(config, None))
        self._conversation = conversation
        self._config = config
        self._message_id = message_id
        self._is_users = not (is_in_tool() or callbacks_around())
        self._entries: dict[_Key, _Entry] = {}
        memory.of(self._user, conversation)  # Without a team, this refuses a run that has no user.

    def find(self, context: Any) -> Run | SubRun | None:
        """Return the caller's run, if a callback has shown it before."""
        entry = self._entries.get(_keys_of(context)[0])
        return None if entry is None else entry.run

    def of(self, context: Any, *, is_in_its_tool: bool = False) -> Run | SubRun:
        """Return the run of a hook or a tool."""
        return self._entry(context, _keys_of(context, is_in_its_tool=is_in_its_tool)).run

    def of_runner(self, variables: Mapping[str, Any]) -> Run | SubRun:
        """Return the run that has these variables in the runner, and see to its end."""
        if not variables:
            return self._only_run()
        context, tracker = variables["context_wrapper"], variables["tool_use_tracker"]
        entry = self._entry(context, keys := _keys_of(context))
        if entry.end is None:
            entry.end = RunEnd(tracker, partial(self._end, keys[0], entry.run))
        elif not entry.end.is_in(tracker) and isinstance(entry.run, Run):
            raise InvalidValue(
                "runs that overlap have the same for_run() and the same RunContextWrapper",
                hint="pass each run the context itself, or call for_run() for each run",
            )
        return entry.run

    def _only_run(self) -> Run | SubRun:
        entries = [*self._entries.values()]
        if len(entries) != 1:
            raise InvalidValue(
                "the input filter of for_run() cannot tell which run has called it",
                hint="pass your own filter to for_run() in its run_config",
            )
        return entries[0].run

    def _entry(self, context: Any, keys: list[_Key]) -> _Entry:
        key, entries = keys[0], self._entries
        if key not in entries:
            found = [one.run for one in map(entries.get, keys) if one is not None]
            outer = next((one for one in found if isinstance(one, Run)), None)
            run = (
                self._new_run(context.context, is_in_callback=key[1] is not None)
                if outer is None
                else SubRun(outer, is_in_team=self.memory.team is not None)
            )
            entries[key] = _Entry(run, weakref.ref(context.usage, lambda _: entries.pop(key, None)))
        return entries[key]

    def _new_run(self, context: Any, *, is_in_callback: bool) -> Run:
        is_users = self._is_users and not (is_in_callback or is_in_tool())
        if is_users and self._message_id and any(one.end for one in [*self._entries.values()]):
            raise InvalidValue(
                "runs that overlap have the same message_id, so one would replace the other",
                hint="call for_run() for each message",
            )
        user = self.given_user or only_user(users_of(self._config, context)) or self._user
        chat_of = partial(self.memory.of, user, self._conversation)
        return Run(chat_of, self._message_id if is_users else "", is_users=is_users)

    async def _end(self, key: _Key, run: Run | SubRun, error: BaseException | None) -> None:
        self._entries.pop(key, None)
        if isinstance(run, Run):
            await run.end(error)


def _keys_of(context: Any, *, is_in_its_tool: bool = False) -> list[_Key]:
    """Return the key of the caller's run, and then those of the runs that may enclose it."""
    spans = callbacks_around()[1 if is_in_its_tool and span_of_tool() else 0 :]
    return [(id(context.usage), span) for span in (*spans, None)]
