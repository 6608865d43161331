"""``ValueUpdate``: the attempts of one ``Space.update``.

An attempt reads the register, and writes the function's result if the register still holds the
entries that were read. ``expect`` on the write itself would also settle a conflict that the
function has never seen. So the condition is a step of its own, and the write is a plain one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import deepcopy
from functools import partial
from typing import Any, Final

from crdtmem.api.backend import CommitSteps
from crdtmem.api.handles import Register, expiry_of, is_read_by_edits
from crdtmem.common.backoff import Backoff
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.codec import freeze, pack, plain
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.subjects import BEFORE_EDIT_US, is_refused_as_erased, persons_of, with_persons
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation, Options, checked_ttl

_FIRST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.5


class ValueUpdate:
    """Reads a register, and writes what a function makes of its value, until nobody interferes.

    No method is public, so the story of ``crdtmem.testing`` tells the reads and writes themselves.
    """

    _reading: Reading
    _packed: bytes | None

    def __init__(
        self,
        register: Register[Any],
        commit: CommitSteps,
        function: Callable[[Any], Any],
        default: Any,
        ttl_ms: int | None,
        attempts: int,
    ) -> None:
        if not callable(function):
            raise InvalidValue(
                f"update takes a function, not a {type(function).__name__}",
                hint='pass one that returns the new value, such as lambda old: {**old, "n": 1}',
            )
        attempts = plain(attempts)
        if type(attempts) is not int or attempts < 1:
            raise InvalidValue(
                f"attempts must be a whole number above 0, not {attempts!r:.40}",
                hint="pass how often the function may be called",
            )
        ttl_ms = None if ttl_ms is None else checked_ttl(ttl_ms)
        self._register, self._commit, self._function = register, commit, function
        self._default, self._ttl_ms = deepcopy(default), ttl_ms
        self._attempts = self._left = attempts
        self._pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, jitter=(0, 1))

    async def _run(self) -> Any:
        """Make the attempts, and return the value that was written."""
        while True:
            value = await run_callback(self._function, await self._read())
            if await self._write(value):
                return value

    def _run_blocking(self, on_loop: Callable[[Callable[[], Awaitable[Any]]], Any]) -> Any:
        """Like ``_run``, with the function on this thread; ``on_loop`` awaits a call."""
        while True:
            value = self._function(on_loop(self._read))
            if on_loop(partial(self._write, value)):
                return value

    async def _read(self) -> Any:
        """Return the function's argument, which it may change in place."""
        reading = self._reading = await self._register.read()
        self._packed = pack(freeze(reading.value)) if reading.exists else None
        return reading.value if reading.exists else deepcopy(self._default)

    async def _write(self, value: Any) -> bool:
        """Write the result; return ``False``, after a pause, if another write was first."""
        if value is None:
            raise InvalidValue(
                f"the function that updates {self._register.key!r:.80} returned None",
                hint="return the new value, also if you changed the old one in place",
            )
        if self._ttl_ms is None and pack(freeze(value)) == self._packed:
            return True
        try:
            await self._commit(self._steps(value))
        except ConditionFailed as error:
            if is_refused_as_erased(error):
                raise
            self._left -= 1
            if not self._left:
                raise ConditionFailed(
                    f"another writer changed {self._register.key!r:.80} during each of "
                    f"{self._attempts} attempts to update it, and nothing was written",
                    hint="make the function faster, pass more attempts, or keep what many writers "
                    "change in a counter, set or map",
                ) from error
            await self._pauses.wait()
            return False
        return True

    def _steps(self, value: Any) -> list[Operation]:
        register, reading = self._register, self._reading
        persons = persons_of(reading.entries)
        unchanged = Options(reading.observed.dots, conditional=True)
        kept_us = expiry_of(reading) if self._ttl_ms is None else None
        derived = Options(
            # An expired value stays: another region may have prolonged it.
            observed=None if reading.exists else reading.observed.dots,
            expires_at_us=kept_us,
            keeps_expiry=kept_us is not None,
            ttl_ms=self._ttl_ms,
            metadata=with_persons({}, persons),
            made_from=reading.context if persons else None,
        )
        place = register._space, REGISTER, register.key
        write = Operation(*place, "set", (value,), derived)
        if not reading.exists and is_read_by_edits(reading) and self._default is not None:
            # As an edit of the default, it merges with the first update of another region.
            write = Operation(*place, "change", ([], value, self._default), derived)
        return [Operation(*place, "prolong", (BEFORE_EDIT_US,), unchanged), write]
