"""The server for the Model Context Protocol: ``crdtmem mcp``.

- ``server`` speaks the protocol over standard input and output or over HTTP, and notifies
  subscribers.
- ``tools`` defines each tool: its arguments, its description for the model, and its result.
- ``graph`` keeps the knowledge graph of MCP's reference memory server as facts.
- ``team`` adds the tools of a team of agents.
"""
