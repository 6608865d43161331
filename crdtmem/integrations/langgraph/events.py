"""``CrdtEvents``: writes the runs of graphs, and of LangChain's agents, as events of a stream.

LangGraph passes a callback only the metadata of a run, but a user may also be named in its
``configurable`` or its context. So the config is taken from the running node, and at the start of a
run from the graph's call on the stack.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.callbacks import GraphCallbackHandler
from langgraph.errors import GraphInterrupt

from crdtmem.api.langgraph.threads import Namespace, Threads
from crdtmem.crdt.own_records import THREADS
from crdtmem.errors import Forbidden
from crdtmem.integrations.langgraph.own_types import graph_calls
from crdtmem.integrations.langgraph.runs import Run, starting_run
from crdtmem.integrations.langgraph.saver import CrdtSaver
from crdtmem.integrations.langgraph.users import users_on_stack
from crdtmem.integrations.run_events import RunEvents
from crdtmem.synchronous.reach import call_for


class _Marks(NamedTuple):
    """The users that a run names, and its thread with the saver of that, if it is a CrdtSaver."""

    users: frozenset[str]
    thread: str
    saver: CrdtSaver | None
    run: Run


class CrdtEvents(RunEvents, GraphCallbackHandler):
    """A callback handler that publishes the runs of graphs as events of a stream.

    Use it as ``graph.invoke(…, {"callbacks": [CrdtEvents(memory)]})``. The events are marked with
    the persons in ``about=``, and with the user of the run. If the graph has a ``CrdtSaver``, they
    also get its author and persons, and those of a run that names no user get the persons of its
    thread. See ``RunEvents`` for the arguments.
    """

    run_inline = True  # which keeps the events of a run in order

    def on_chain_start(self, _: Any, inputs: Any, **run: Any) -> None:
        """Publish the input of a top-level graph as a ``message`` event."""
        if run.get("parent_run_id") is None:
            self._begin("message", inputs, run)

    def on_tool_start(self, serialized: Any, text: str, **run: Any) -> None:
        """Publish a tool's input as a ``call`` event."""
        self._begin("call", run.get("inputs") or text, run, tool=serialized["name"])

    def _begin(self, kind: str, value: Any, run: dict[str, Any], **headers: str) -> None:
        given = run.get("metadata") or {}
        agent = given.get("lc_agent_name") or given.get("langgraph_node") or ""
        key = str(given.get("thread_id") or run["run_id"])
        marks = _running(key, given)
        self.add(kind, value, key, begins=run["run_id"], user=marks, agent=agent, **headers)

    async def _session(self, memory: Any, user: Any) -> Any:
        if not isinstance(user, _Marks):
            return await super()._session(memory, user)
        users, thread, saver, run = user
        writer = memory.made_from(await run.context(memory, self._place[0]))
        if saver is None:
            return writer.session(about=sorted({*self._about, *users}))
        if not users:

            async def read(one: Any) -> frozenset[str]:
                threads, graph = Threads(one, saver._root, one), Namespace(thread, "")
                leaves = (await threads.leaves(graph)).living.values()
                ids = [leaf.id for leaf in leaves]
                ids = ids or await threads.space(THREADS, graph).keys(reverse=True, limit=1)
                return frozenset[str]().union(*[await threads.persons(graph, key) for key in ids])

            space = saver._space_of({"configurable": {"thread_id": thread}})
            try:
                users = await call_for(memory, thread, space, read)
            except Forbidden:  # The API key of the events may cover only their space.
                users = await saver.ask_for(thread, space, read)
            # An erasure leaves the thread without persons, while the run still has their data.
            users = users.union(run.threads[thread].about if thread in run.threads else ())
        options = saver.writer(memory, author=saver._author).options
        about = sorted({*self._about, *users, *options.about})
        return writer.session(author=options.author, about=about)

    def on_chain_end(self, outputs: Any, **run: Any) -> None:
        """Publish a graph's last message, or else its whole output, as an ``answer`` event."""
        said = outputs.get("messages") if isinstance(outputs, dict) else None
        self.add("answer", _content(said[-1]) if said else outputs, ends=run["run_id"])

    def on_tool_end(self, output: Any, **run: Any) -> None:
        """Publish a tool's output as a ``result`` event."""
        self.add("result", _content(output), ends=run["run_id"])

    def on_tool_error(self, error: Any, **run: Any) -> None:
        """Publish an ``error`` event, or ``paused`` if the tool interrupted to ask for input."""
        kind = "paused" if isinstance(error, GraphInterrupt) else "error"
        self.add(kind, repr(error), ends=run["run_id"])

    on_chain_error = on_tool_error

    def on_interrupt(self, event: Any) -> None:
        """Publish the values of a graph's interrupts as an ``approval`` event."""
        self.add("approval", [one.value for one in event.interrupts], ends=event.run_id)


def _running(thread: str, metadata: dict[str, Any]) -> _Marks:
    """Return the marks of the run whose callback is being called."""
    call = next(graph_calls(), {})
    configs = [one for one in (call.get("config"), var_child_runnable_config.get()) if one]
    users = users_on_stack(metadata).marks
    savers = [one.get("configurable", {}).get("__pregel_checkpointer") for one in configs]
    savers.append(getattr(call.get("self"), "checkpointer", None))
    saver = next((one for one in savers if isinstance(one, CrdtSaver)), None)
    return _Marks(users, thread, saver, starting_run(call.get("config")))


def _content(message: Any) -> Any:
    return getattr(message, "content", message)
