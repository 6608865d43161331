"""Connects a memory to agent frameworks and other systems, through its public interface.

- ``adk``, ``langchain``, ``openai`` and ``pydantic_ai`` give agents long-term memory. They use only
  the public names of ``crdtmem`` and ``crdtmem.agent``.
- ``anthropic``, ``claude``, ``openai`` and ``langgraph`` store the files, sessions and checkpoints
  of those libraries. They share ``transcripts`` (a conversation as a log) and ``run_events`` (the
  runs of agents as a stream).
- ``mcp`` serves a memory over the Model Context Protocol.
- ``folder`` syncs a local folder with a space, and ``sessions`` the transcripts of coding agents.
- ``bridge`` connects a memory with PostgreSQL, Redis or Kafka.

An integration that needs a library has an extra that installs it, such as ``pip install
'.[langgraph]'``. It may import that library and the lower packages; nothing else in crdtmem imports
an integration, except the commands that start it.
"""
