"""The long-term memory of an agent, and the parts from which its adapters are made.

``agent_memory`` puts ``options``, a ``link`` to the memory and ``background_work`` together. Its
``conversation`` begins each ``turn``, which acts as a ``participant``: it uses ``recalling`` for
``memories``, ``message_store`` for messages, and ``user_tools`` and ``team_member`` for tools.

An adapter needs ``AgentMemory``, ``Turn`` and ``Memories`` from ``crdtmem``. The names here help it
to read and change the messages of a framework, and to read its ``user_ids``.
"""

from __future__ import annotations

from crdtmem.agent.adapter_names import OfferedTool, adapter_name, offered_tools
from crdtmem.agent.blocked_answers import was_blocked
from crdtmem.agent.breakpoints import mark_in, openai_mark, with_breakpoints
from crdtmem.agent.memories import Place
from crdtmem.agent.message_lists import as_sent, ending_with, unanswered, user_texts
from crdtmem.agent.open_turns import calling_user, find_turns_by, is_in_tool
from crdtmem.agent.own_connections import with_own_connections
from crdtmem.agent.thinking import is_binding, thinking_in_turn, without_stale_thinking
from crdtmem.agent.user_ids import UserId, only_user, user_text, users_in
from crdtmem.api.facts.lines import line_of
from crdtmem.api.facts.messages import Message, field_of, message_of, time_us
from crdtmem.models.model_errors import check_finish, is_blocked, is_broken_off, is_outage
from crdtmem.synchronous.reach import AnyMemory, sync_method

__all__ = [
    "AnyMemory", "Message", "OfferedTool", "Place", "UserId", "adapter_name", "as_sent",
    "calling_user", "check_finish", "ending_with", "field_of", "find_turns_by", "is_binding",
    "is_blocked", "is_broken_off", "is_in_tool", "is_outage", "line_of", "mark_in", "message_of",
    "offered_tools", "only_user", "openai_mark", "sync_method", "thinking_in_turn", "time_us",
    "unanswered", "user_text", "user_texts", "users_in", "was_blocked", "with_breakpoints",
    "with_own_connections", "without_stale_thinking",
]  # fmt: skip
