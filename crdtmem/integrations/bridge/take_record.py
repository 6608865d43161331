"""What a taker keeps in the memory about itself, in the space ``SPACE/bridges``.

| where | register | holds |
|---|---|---|
| ``bridges`` | the taker's name | the source's position behind the last whole page |
| ``bridges/parts`` | the taker's name | how many items of the next page are written |
| ``bridges/prefixes`` | the taker's name | what stands before the keys of its values or facts |
| ``bridges/sources`` | the taker's name | a checksum of its source's address |
| ``bridges/owners`` | ``values`` or ``facts`` | the table or topic whose keys have no prefix |

Each write of a taker sets its position, on condition that no other taker has done so meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from crdtmem.api.bridge_records import RECORD
from crdtmem.api.lost_writes import log_loss, lost_of, without_lost
from crdtmem.api.session import MemoryProtocol, OpenTransaction, Session
from crdtmem.crdt.own_records import BRIDGES
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, ConfigError, LeaseLost, NotCovered
from crdtmem.integrations.bridge.comparing import checksum_of
from crdtmem.integrations.bridge.old_forms import has_unrecorded_owner
from crdtmem.integrations.bridge.sink import Sink, read_latest_write
from crdtmem.integrations.bridge.source import SourceItem
from crdtmem.integrations.bridge.take_sources import TakeSources

_logger = logging.getLogger(__name__)


class PageProgress(NamedTuple):
    """How far a partly written page has got.

    ``number`` counts the items written. ``last`` is a checksum of the last written item's origin,
    by which that item is found again when the page is read a second time.
    """

    number: int = 0
    last: bytes = b""

    @classmethod
    def of(cls, items: Sequence[SourceItem], number: int) -> PageProgress:
        """Return the progress after the first ``number`` items of a page."""
        return cls(number, checksum_of(ascii(items[number - 1].origin)))

    def written_count(self, items: Sequence[SourceItem]) -> int:
        """Return how many leading items of a page that was read again are already written.

        This can be less than ``number``, because the source may have deleted items in the meantime.
        """
        counts = range(min(self.number, len(items)), 0, -1)
        return next((one for one in counts if PageProgress.of(items, one).last == self.last), 0)


PAGE_START: Final = PageProgress()
"""The progress of a page of which no item is written yet."""


class TakeRecord:
    """The state that a taker stores in the memory: its position and its key prefix.

    Call ``read`` to load the position.
    """

    def __init__(self, memory: MemoryProtocol | Session, sink: Sink, name: str) -> None:
        self._memory, self._sink, self._name = memory, sink, name
        self._bridges_space = *sink.space, BRIDGES
        self._observed: Any = None
        self.position: str | None = None
        self.done = PAGE_START
        """How much of the page after the position is written."""
        self.was_set_back = False
        """Whether the memory has proved that it has lost a part of what was taken."""

    def _register(self, *labels: str) -> Any:
        return self._memory.space(*self._bridges_space, *labels).register(self._name)

    async def read(self, joined: str = "") -> None:
        """Load the position, once the node has joined all of a context that is not lost.

        Raises ``NotCovered``.
        """
        try:
            position, held = await read_latest_write(self._register(), at_least=joined or None)
        except NotCovered as error:
            context = Context.parse(joined or Context())
            if (rest := without_lost(context, lost_of(error))) is not context:
                log_loss(lost_of(error))
                self.was_set_back = True
                await self.read(rest)
                return
            raise NotCovered(
                "this node has not received all that another bridge has taken",
                hint="it will go on then, or once the node that has those writes is evicted",
            ) from error
        self.position, self._observed = position, held.observed
        part, _ = await read_latest_write(self._register("parts"))
        self.done = PageProgress(*part[1:]) if part and part[0] == self.position else PAGE_START

    async def is_taken_over(self) -> bool:
        """Return whether another taker has changed the position since the last ``read``."""
        return bool((await self._register().read()).observed.dots != self._observed.dots)

    def move(self, transaction: OpenTransaction, position: str | None, done: PageProgress) -> None:
        """Add to a transaction the new position, and the progress within the page after it."""
        place = transaction.space(self._bridges_space).register(self._name)
        place.set(position, expect=self._observed, metadata=RECORD)
        parts = transaction.space(*self._bridges_space, "parts")
        if done.number:
            parts.register(self._name).set([position, *done], metadata=RECORD)
        elif self.done.number:
            parts.delete(self._name)

    async def prefix(self, sources: TakeSources | None = None) -> str:
        """Return the prefix of this taker's keys, which is chosen and stored at its first start.

        The first table or topic imported into a space gets no prefix, nor does one that has a
        position but no stored prefix. Each later one uses its name, as in ``notes:1``, so that the
        rows of two tables never overwrite each other, unless its sink asks for ``plain_keys``.
        ``sources`` gives one with the same name from another source a prefix of its own.
        Raises ``ConfigError`` if it asks so after it has written keys with a prefix, or if it has
        written keys without one while another region chose another table as the first.
        """
        sink = self._sink
        if sink.become == "events":
            return ""
        owners = self._memory.space(*self._bridges_space, "owners")
        first, owner = await read_latest_write(owners.register(sink.become))
        fixed, _ = await read_latest_write(self._register("prefixes"))
        has_begun = self.position is not None or bool(self.done.number)
        if owner.contested and not sink.plain_keys:
            shared = (
                "two tables or topics began to be taken into this space in two regions at once, "
                "and replace each other's keys"
            )
            if fixed != "" or first == sink.stream:
                _logger.warning("%s: the bridge that is not of %.80r stops", shared, first)
            elif has_begun:
                raise ConfigError(
                    shared,
                    hint="run both bridges with --remove, delete their keys, and start them "
                    "again; if the two have no key in common, pass --plain-keys instead",
                )
            else:
                fixed = None
        if fixed is not None and not (fixed and sink.plain_keys):
            return str(fixed)
        if fixed and has_begun:
            raise ConfigError(
                f"this take has written keys that begin with {fixed!r:.80}, which --plain-keys "
                "would leave behind",
                hint="run it with --remove, delete those keys, and take it again",
            )
        is_old = self.position is not None
        if not owner.exists:
            first = (
                sink.stream if is_old or not await has_unrecorded_owner(self._memory, sink) else ""
            )
        prefix = "" if is_old or sink.plain_keys or first == sink.stream else f"{sink.stream}:"
        # Values and facts share no keys, so the first taker of either kind replaces nothing.
        if sources is not None and owner.exists and not (is_old or sink.plain_keys):
            prefix = await sources.prefix(prefix)
        try:
            async with self._memory.transaction() as transaction:
                named = transaction.space(*self._bridges_space, "owners").register(sink.become)
                named.set(first, expect=owner.observed, metadata=RECORD)
                prefixes = transaction.space(*self._bridges_space, "prefixes")
                prefixes.register(self._name).set(prefix, metadata=RECORD)
        except ConditionFailed:
            raise LeaseLost(
                "another bridge begins at the same time", hint="it is tried again"
            ) from None
        if prefix:
            _logger.warning(
                "this space has another table or topic, so these keys begin with %r; if the two "
                "have no key in common, --plain-keys leaves that out",
                prefix,
            )
        return prefix

    async def remove(self) -> None:
        """Delete the position, so that a later taker of this name begins anew."""
        async with self._memory.transaction() as transaction:
            for labels in ((), ("parts",)):
                transaction.space(*self._bridges_space, *labels).delete(self._name)
