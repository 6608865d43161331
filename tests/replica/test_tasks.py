"""The rules of one task against a model: who holds it, and how often it was claimed in vain."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from crdtmem.replica.tasks import (
    Refusal,
    changed,
    claimed,
    latest_request,
    latest_task,
    new_request,
    new_task,
    task_after_release,
)

_MOST = 3
_STEPS = st.tuples(
    st.sampled_from(["claim", "lapse", "extend", "done", "release", "fail", "move"]),
    st.integers(0, 3),
)


@given(st.lists(_STEPS, max_size=40))
def test_only_latest_holder_changes_task_and_it_is_done_once(steps: list[tuple[str, int]]) -> None:
    task = new_task("mow", 1, max_claims=_MOST)
    # The model: all numbers ever given, the state, and the claims that count.
    numbers, state, claims, done = [0], "waiting", 0, 0
    for now_us, (step, back) in enumerate(steps, 1):
        number = numbers[max(len(numbers) - 1 - back, 0)]
        if step == "move":
            task |= {"terms": task["terms"] + 1}
        elif step == "claim" and state == "waiting":
            task = claimed(task, new_request("claim", 1, for_ms=5, worker="w"), "c 0", now_us)
            assert task["number"] > max(numbers)
            assert task["until_us"] == now_us + 5_000
            numbers.append(task["number"])
            state, claims = "claimed", claims + 1
        elif step == "lapse" and state == "claimed":
            task = task_after_release(task, "too late")
            state = "failed" if claims == _MOST else "waiting"
        elif step not in ("claim", "lapse"):
            do, error = ("release", "broken") if step == "fail" else (step, "")
            request = new_request(do, 1, number=number, for_ms=5, error=error, result=now_us)
            outcome = changed(task, request, now_us)
            after = None if isinstance(outcome, Refusal) else outcome
            allowed = number == numbers[-1] and (state != "done" or step == "done")
            allowed &= step != "extend" or state == "claimed"
            assert (after is not None) == allowed
            if after is None or state == "done":
                assert after in (None, task)
                continue
            task = dict(after)
            if step == "done":
                state, done = "done", done + 1
            elif state == "failed" and step == "release":
                state, claims = "waiting", 0
            elif state == "claimed" and step != "extend":
                claims -= step == "release"
                state = "failed" if step == "fail" and claims == _MOST else "waiting"
        assert (task["state"], task["claims"]) == (state, claims)
        assert done <= 1
        assert latest_task([task]) == task


def test_values_of_other_forms_are_no_tasks_and_no_requests() -> None:
    task, request = new_task("mow", 1), new_request("claim", 1)
    for value in (None, 3, {}, {**task, "state": "lost"}, {**task, "number": -1}, {"home": 1}):
        assert latest_task([value]) is None
        assert latest_task([value, task]) == task
    for value in (None, {**request, "do": "x"}, {**request, "for_ms": 1 << 60}, {"kinds": 1}):
        assert latest_request([value]) is None
    for name in task:
        assert latest_task([{key: task[key] for key in task if key != name}]) is None
    for name in request:
        assert latest_request([{key: request[key] for key in request if key != name}]) is None
