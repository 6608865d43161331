"""The records that are sent as arrays of their fields keep their bytes, and check their shape."""

from __future__ import annotations

import pytest

from crdtmem.api.facts.briefing import BriefingRequest, ReviewRequest
from crdtmem.api.wire import briefings, feeds, queries, selections, values
from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.errors import InvalidValue, MalformedFrame
from crdtmem.replica.changes import Change
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.select.selection import Query
from crdtmem.replica.subjects.mentions import Mention

RECORDS = [
    pytest.param(
        feeds.encode_change,
        feeds.decode_change,
        Change(("a", "b"), "map", "k", "d:1", True, "au", "eu", 5),
        "9892a161a162a36d6170a16ba3643a31c3a26175a2657505",
        id="change",
    ),
    pytest.param(
        queries.encode_mention,
        queries.decode_mention,
        Mention(("a",), "fact", "k", ["f", 1], "t", "au", "eu", 5, "d:1", ("ann",), ("w",)),
        "9b91a161a466616374a16b92a16601a174a26175a2657505a3643a3191a3616e6e91a177",
        id="mention",
    ),
    pytest.param(
        values.encode_conflict,
        values.decode_conflict,
        Conflict(("a",), "map", "k", "f", "latest", {"v": [1]}, [{"value": [1]}, {"value": 2}]),
        "9791a161a36d6170a16ba166a66c617465737481a17691019281a576616c7565910181a576616c756502",
        id="conflict",
    ),
    pytest.param(
        briefings.encode_briefing_request,
        briefings.decode_briefing_request,
        BriefingRequest({"user": "ann\ud800"}, "t", ("l",), "c"),
        "9481a475736572c406616e6eeda080a17491a16ca163",
        id="briefing",
    ),
    pytest.param(
        briefings.encode_review_request,
        briefings.decode_review_request,
        ReviewRequest({"user": "ann"}, "u", ["x\ud800"], ("i",), ("s",)),
        "9581a475736572c403616e6ea17591c40478eda08091a16991a173",
        id="review",
    ),
    pytest.param(
        selections.encode_query,
        selections.decode_query,
        Query(("a",), 1, {"x": 1}, None, 7, True, None, "cosine", "latest"),
        "9991a1610181a17801c007c3c0a6636f73696e65a66c6174657374",
        id="select",
    ),
]
"""Released clients and nodes send and expect these bytes, so they must never change."""


@pytest.mark.parametrize(("encode", "decode", "record", "payload"), RECORDS)
def test_record_keeps_its_bytes_and_refuses_another_shape(encode, decode, record, payload):
    assert encode_body(encode(record)).hex() == payload
    body = decode_body(bytes.fromhex(payload))
    assert decode(body) == record
    for wrong in (None, body[:-1], (*body, None), (0.5, *body[1:]), (*body[:-1], 0.5)):
        with pytest.raises(MalformedFrame):
            decode(wrong)


def test_query_with_a_wrong_limit_gets_the_error_of_an_embedded_caller():
    body = selections.encode_query(Query())
    with pytest.raises(InvalidValue, match="limit"):
        selections.decode_query((*body[:4], -1, *body[5:]))
