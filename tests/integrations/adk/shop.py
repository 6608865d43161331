"""An ADK application with a scripted model, and helpers for the tests of its session service."""

from __future__ import annotations

from google.adk import Agent, Runner
from google.adk.apps import App
from google.adk.events import Event, EventActions
from google.adk.models import BaseLlm, LlmResponse
from google.adk.tools import FunctionTool, ToolContext
from google.genai.types import ModelContent, Part, UserContent

from crdtmem.integrations.adk.events import text_of

USER = {"app_name": "shop", "user_id": "ada"}
MAY = {**USER, "session_id": "may"}


def said(text, invocation="", state=None, author="user", **fields):
    return Event(
        author=author,
        invocation_id=invocation or text,
        content=UserContent(text) if author == "user" else ModelContent(text),
        actions=EventActions(state_delta=state or {}),
        **fields,
    )


def texts(session):
    return [text for one in session.events if (text := text_of(one.content))]


async def add(item: str, tool_context: ToolContext) -> str:
    """Put an item into the cart."""
    tool_context.state["user:cart"] = [*tool_context.state.get("user:cart", []), item]
    return "added"


class Shop:
    """Calls ``add`` for "add ITEM" and ``pay`` for "pay AMOUNT", and otherwise answers "ok".

    Payments share one call id, as some models' calls do, except for the amount 7.
    """

    def __init__(self, sessions, plugins=(), **options):
        self.sessions, self.prompts, self.paid = sessions, [], []
        prompts = self.prompts

        def pay(item: str) -> str:
            """Pay an amount."""
            self.paid.append(item)
            return "paid"

        class Model(BaseLlm):
            async def generate_content_async(self, llm_request, stream=False):
                prompts.append([*map(text_of, llm_request.contents)])
                name, _, item = (llm_request.contents[-1].parts[-1].text or "").partition(" ")
                call = Part.from_function_call(name=name, args={"item": item})
                if name == "pay" and item != "7":
                    call.function_call.id = "call-0"
                yield LlmResponse(content=ModelContent(call if name in ("add", "pay") else "ok"))

        tools = [add, FunctionTool(pay, require_confirmation=True)]
        agent = Agent(name="clerk", model=Model(model="scripted"), tools=tools)
        app = App(name="shop", root_agent=agent, plugins=[*plugins], **options)
        self.runner = Runner(app=app, session_service=sessions, auto_create_session=True)

    async def say(self, message, session_id="may"):
        events = self.runner.run_async(
            user_id="ada", session_id=session_id, new_message=UserContent(message)
        )
        return [one async for one in events]
