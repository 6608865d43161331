"""The sessions that releases since 0.8.0 have stored load whole, and go on."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from google.adk.events import Event, EventActions
from google.genai.types import UserContent

from crdtmem import Shared
from crdtmem.integrations.adk import CrdtSessionService
from tests.compatibility.stores import since, stored_by
from tests.support.capabilities import RELEASES

NAMES = {"app_name": "shop", "user_id": "finn", "session_id": "may"}


@pytest.mark.parametrize("release", [release for release in RELEASES if since(release, "0.8.0")])
def test_session_of_a_store_keeps_its_events_and_state(release: str, tmp_path: Path) -> None:
    async def continue_session(service: CrdtSessionService) -> None:
        actions = EventActions(state_delta={"step": 3})
        event = Event(author="user", content=UserContent("jam"), actions=actions)
        await service.append_event(await service.get_session(**NAMES), event)
        session = await service.get_session(**NAMES)
        assert [event.content.parts[0].text for event in session.events] == ["tea", "milk", "jam"]
        assert session.state == {"step": 3, "user:cart": ["tea", "milk"], "app:currency": "EUR"}

    with stored_by(release, tmp_path), Shared(f"sqlite:///{tmp_path}/store.db") as memory:
        asyncio.run(continue_session(CrdtSessionService(memory)))
