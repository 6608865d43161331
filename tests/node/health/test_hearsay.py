"""Members that are alive only by a report become suspect when their region is lost."""

from __future__ import annotations

from crdtmem.node.health.hearsay import Hearsay, Sighting

REPORTED = Sighting(1, "us", is_alive=True, is_probed=False, is_connected=False, lag_us=0)
STALLED = REPORTED._replace(lag_us=11_000_000)
CONNECTED = STALLED._replace(is_connected=True)
GATEWAY = REPORTED._replace(replica=2, is_probed=True)
SILENT_GATEWAY = GATEWAY._replace(is_alive=False)


def suspects(*checks: list[Sighting]) -> dict[int, int]:
    hearsay = Hearsay()
    for now_us, sightings in enumerate(checks):
        hearsay.check(sightings, now_us)
    return hearsay.suspect_us


def test_gateway_doubts_reported_members_while_their_gateways_are_silent() -> None:
    lost = [REPORTED, SILENT_GATEWAY]
    assert suspects(lost, lost) == {1: 1}
    assert suspects(lost, [STALLED, GATEWAY]) == {}
    assert suspects([CONNECTED, SILENT_GATEWAY]) == {}


def test_other_node_needs_a_lost_connection_and_missing_acknowledgements() -> None:
    assert suspects([CONNECTED], [STALLED]) == {1: 0}
    assert suspects([CONNECTED], [REPORTED]) == {}
    assert suspects([CONNECTED]) == {}
    assert suspects([STALLED]) == {}
