"""Connects a memory to agent frameworks and other systems, through its public interface.

- ``anthropic``, ``claude``, ``openai`` and ``langgraph`` are the adapters for those libraries. They
  share ``reach`` (calls from any thread or event loop), ``transcripts`` (a conversation as a log)
  and ``run_events`` (the runs of agents as a stream).
- ``adk``, ``langchain``, ``openai`` and ``pydantic_ai`` give agents long-term memory, by
  ``agent_memory`` with ``conversation``, ``memories`` and ``memory_tools``. ``own_connections``
  lets the learner call an agent's model object.
- ``mcp`` serves a memory over the Model Context Protocol.
- ``folder`` syncs a local folder with a space, and ``sessions`` the transcripts of coding agents.
- ``bridge`` connects a memory with PostgreSQL, Redis or Kafka.

An integration that needs a library has an extra that installs it, such as ``pip install
'.[langgraph]'``. It may import that library and the lower packages; nothing else in crdtmem imports
an integration, except the commands that start it.
"""

from __future__ import annotations

__all__: list[str] = []
