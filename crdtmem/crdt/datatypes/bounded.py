"""Bounded counters: budgets that many regions spend at once without ever overspending.

The bound must hold while regions are disconnected, after crashes, restores and copied stores, and
for deltas that arrive late or twice. So each replica holds *rights*, which it may consume without
asking other replicas, and which move only by a durable delta of their holder. A replica writes only
its own running totals (see ``running_totals``)::

    (distance, minted, burned, consumed, returned, ((target replica, sent), …))

and the rights of replica *i* follow from all totals::

    rights(i) = minted - burned - consumed + returned - sent + received

Replica *i* knows its own totals completely, and can only lack transfers to itself. So it never
computes more rights than it has. Only ``mint`` raises the bound, only ``burn`` lowers it.

A delete writes baselines for everything held at one causally closed moment, and is refused while
another replica holds rights at that moment. Rights gained concurrently by other replicas remain,
since rights are counted beyond the baselines. Two concurrent deletes join to the baselines of the
joined moment.

A replica that was restored, copied or evicted gets a new id without rights. The rights of the old
id are *stranded*, since the old replica may have spent them. Once its eviction is final, they no
longer count as available, and do not hinder a delete.

A *settlement* takes stranded rights over (``coordination.reclaiming`` decides which, and only
once). It is a field of its own that is never continued. It mints the amount, counts what was burned
or consumed of it, and names the former holder by sending nothing to it and to the id 0::

    (0, amount, burned, consumed, 0, ((0, 0), (holder, 0)))

Net consumption never exceeds the minted amount less the burned amount. No operation of one member
lowers the rights of another. Trust and ``Observed`` do not limit spending. Under a trust order a
replica has a total for each trust, so that the bound keeps the trust of the author who minted it.

Escrow is O'Neil 1986; bounded counters are Balegas et al., "Extending Eventually Consistent Cloud
Databases for Enforcing Numeric Invariants" (2015).
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from crdtmem.crdt.datatypes.base import Reader, WriteView
from crdtmem.crdt.datatypes.running_totals import (
    RunningTotals,
    amounts_of,
    check_amount,
    observed_totals,
    require_within_limit,
)
from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Slot, as_siblings
from crdtmem.errors import ConditionFailed, InsufficientRights, InvalidValue

NOBODY: Final = (1 << 64) - 1
"""A replica id that is never drawn. In an imported counter it holds the stranded rights."""

_MINTED, _BURNED, _CONSUMED, _RETURNED, _SENT = range(5)


@dataclass(slots=True)
class Holding:
    """The holding of one replica: its rights, and the amount consumed and not returned."""

    rights: int = 0
    consumed: int = 0


def parse_replica(replica: object) -> int:
    """Return a replica id given as an integer or as its 16 hexadecimal digits."""
    number: object = replica
    if type(replica) is str:
        try:
            number = int(replica, 16)
        except ValueError:
            number = None
    if type(number) is not int or not 0 < number < 1 << 64:
        raise InvalidValue(
            f"expected a replica id, got {replica!r:.40}",
            hint="give the 16 hexadecimal digits that `status` and the counter's rights show",
        )
    return number


def transfer_targets(value: Any) -> list[int]:
    """Return the replicas to which a running total has sent rights; empty for any other value."""
    if type(value) is not tuple or len(value) != _SENT + 2:
        return []
    return [target for target, _ in value[-1] or ()]


def former_holder_of(value: Any) -> int | None:
    """Return the former holder that a settlement names; ``None`` for any other value."""
    if len(value) != _SENT + 2 or not value[-1] or value[-1][0][0]:
        return None
    holder: int = value[-1][-1][0]
    return holder


def totals_of_bound(entries: Iterable[Entry]) -> list[Entry]:
    """Return the running totals by which authors have minted or burned."""
    width = BoundedCounterType.width
    totals = [e for e in entries if len(e[1]) <= width + 1 and former_holder_of(e[1]) is None]
    return [total for total in totals if any(amounts_of(total, width)[:_CONSUMED])]


def rights_request(key: str, replica: int, amount: int = 0) -> dict[str, Any]:
    """Return the register value that requests rights of the counter ``key`` for ``replica``.

    See ``coordination.rights``.
    """
    return {"key": key, "to": f"{replica:016x}", "amount": amount, "of": "", "tried": []}


class BoundedCounterType(RunningTotals):
    """A counter whose replicas consume only rights that they hold, never beyond the minted sum."""

    name = "bounded_counter"
    code = 7
    width = 5
    operations: ClassVar[Mapping[str, str]] = {
        "mint": "mint",
        "burn": "burn",
        "consume": "consume",
        "release": "release",
        "transfer": "transfer",
        "delete": "delete",
    }

    def holdings(self, entries: Iterable[Entry]) -> dict[int, Holding]:
        """Return the holding of each replica with totals or received rights, by replica id."""
        found: dict[int, Holding] = {}
        settled: list[tuple[int, int]] = []
        for running in self.fields(entries).values():
            minted, burned, consumed, returned, sent = running.excess(self.width)
            owner = found.setdefault(running.owner, Holding())
            owner.rights += minted - burned - consumed + returned
            owner.consumed += consumed - returned
            if sent and (holder := former_holder_of(running.totals[-1][1])) is not None:
                settled.append((holder, minted))
                continue
            for target, amount in sent or ():
                owner.rights -= amount
                found.setdefault(target, Holding()).rights += amount
        for holder, amount in settled:
            # A concurrent delete may have removed the rights.
            former = found.setdefault(holder, Holding())
            former.rights -= min(amount, max(former.rights, 0))
        return found

    def mint(self, view: WriteView, amount: int) -> int:
        """Raise the bound by ``amount`` and give the rights to this replica; returns the dot."""
        return self._write(view, _MINTED, check_amount(amount, "mint", "burn"))

    def burn(self, view: WriteView, amount: int) -> int:
        """Lower the bound by ``amount`` of this replica's rights; returns the dot.

        Raises ``InsufficientRights`` if it holds fewer.
        """
        self._require(view, check_amount(amount, "burn", "mint"), "burn")
        return self._write(view, _BURNED, amount)

    def consume(self, view: WriteView, amount: int = 1) -> int:
        """Spend ``amount`` of this replica's rights; returns the dot.

        Raises ``InsufficientRights`` if it holds fewer, with the holdings of other replicas.
        """
        self._require(view, check_amount(amount, "consume", "release"), "consume")
        return self._write(view, _CONSUMED, amount)

    def release(self, view: WriteView, amount: int = 1) -> int:
        """Give back ``amount`` of the rights that this replica consumed; returns the dot.

        Raises ``InsufficientRights`` if it has consumed less.
        """
        check_amount(amount, "release", "consume")
        consumed = self.holdings(view.slot()).get(view.replica, Holding()).consumed
        if amount > consumed:
            raise InsufficientRights(
                f"cannot release {amount} of {view.key!r:.80}: {max(consumed, 0)} consumed here",
                hint="release where it was consumed, and no more than that",
                needed=amount,
                held=max(consumed, 0),
            )
        return self._write(view, _RETURNED, amount)

    def transfer(self, view: WriteView, amount: int, to_replica: int | str) -> int:
        """Transfer ``amount`` of this replica's rights to another replica; returns the dot.

        Raises ``InsufficientRights`` if it holds fewer, ``InvalidValue`` if the target is this
        replica or no member. An import leaves the rights that were stranded with ``NOBODY``.
        """
        target = parse_replica(to_replica)
        if target == view.replica:
            raise InvalidValue(
                "a replica cannot transfer rights to itself", hint="name another replica"
            )
        if target != NOBODY and target in view.outsiders:
            raise InvalidValue(
                f"the replica {target:016x} is no member, and could never spend the rights",
                hint="name a member: see crdtmem members",
            )
        self._require(view, check_amount(amount, "transfer"), "transfer")
        return self._write(view, _SENT, amount, target)

    def hand_over(self, view: WriteView, to_replica: int) -> None:
        """Transfer all rights of this replica, if it has any. Clients cannot call this."""
        held = self.holdings(view.slot()).get(view.replica, Holding()).rights
        if held > 0:
            self.transfer(view, held, to_replica)

    def settle(
        self, view: WriteView, holder: int, amount: int, spent: int, burned: int
    ) -> tuple[int, int, int]:
        """Take over up to ``amount`` stranded rights, of which some were ``spent`` or ``burned``.

        Returns the three amounts as they were written. Clients cannot call this: two replicas that
        did so at once would double the rights.
        """
        _, stranded = _split(self.holdings(view.slot()), view.outsiders)
        amount = min(amount, stranded.get(f"{holder:016x}", 0))
        spent = min(spent, amount)
        burned = min(burned, amount - spent)
        if amount:
            require_within_limit(amount, self.name)
            view.put((0, amount, burned, spent, 0, ((0, 0), (holder, 0))))
        return amount, spent, burned

    def delete(self, view: WriteView) -> None:
        """Delete the counter together with the rights that this replica holds.

        Raises ``InsufficientRights`` while another replica holds rights, and ``ConditionFailed``
        unless all entries held here may be superseded.
        """
        held = view.slot()
        foreign, _ = _split(self.holdings(held), view.outsiders)
        foreign.pop(f"{view.replica:016x}", None)
        if foreign:
            raise InsufficientRights(
                f"cannot delete {view.key!r:.80} while other replicas hold {sum(foreign.values())}",
                hint="have them consumed or transferred here first",
                holders=foreign,
            )
        if len(observed_totals(view, held)) < len(held):
            raise ConditionFailed(
                f"{view.key!r:.80} holds entries of higher trust or not observed",
                hint="read it again, and delete with the trust of its writers",
            )
        RunningTotals.delete(self, view)

    def _require(self, view: WriteView, amount: int, verb: str) -> None:
        found = self.holdings(view.slot())
        held = max(found.pop(view.replica, Holding()).rights, 0)
        if amount <= held:
            return
        others, stranded = _split(found, view.outsiders)
        hint = "have another replica transfer rights here" if others else "mint more first"
        if stranded and not others:
            hint += f", or take back the {sum(stranded.values())} stranded: see crdtmem budgets"
        if others and verb == "consume":
            hint = "retry soon, or consume with timeout_ms: this node asks others for rights"
        raise InsufficientRights(
            f"cannot {verb} {amount} of {view.key!r:.80}: this replica holds {held}, "
            f"others {sum(others.values())}",
            hint=hint,
            needed=amount,
            held=held,
            holders=others,
        )

    def _write(self, view: WriteView, component: int, amount: int, target: int = 0) -> int:
        """Stage this replica's next total, with one component increased."""
        dot = view.next_dot()
        own: Entry | None = None
        for entry in view.slot():
            if view.trust_ordered and entry[2].trust != view.trust:
                continue
            if entry[0] >> SEQUENCE_BITS == view.replica and self.is_total(entry[1]):
                own = entry if former_holder_of(entry[1]) is None else own
        distance, superseded = (0, ()) if own is None else (own[1][0] + dot - own[0], (own[0],))
        amounts: list[Any] = list((0,) * self.width if own is None else amounts_of(own, self.width))
        if component == _SENT:
            sent = dict(amounts[_SENT] or ())
            sent[target] = require_within_limit(sent.get(target, 0) + amount, self.name)
            amounts[_SENT] = tuple(sorted(sent.items()))
        else:
            amounts[component] = require_within_limit(amounts[component] + amount, self.name)
        while len(amounts) > 1 and not amounts[-1]:
            amounts.pop()
        return view.put((distance, *amounts), superseded)

    def value(self, place: Slot | None, reader: Reader) -> dict[str, Any]:
        """Return ``available`` and ``consumed`` in total, and the ``rights`` by replica.

        Rights of evicted replicas, if any, are shown apart as ``stranded``.
        """
        found = self.holdings(as_siblings(place))
        rights, stranded = _split(found, reader.outsiders)
        return {
            "available": sum(rights.values()),
            "consumed": sum(holding.consumed for holding in found.values()),
            "rights": rights,
            **({"stranded": stranded} if stranded else {}),
        }


def _split(
    found: Mapping[int, Holding], outsiders: Container[int]
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the rights by replica that can be spent, and those that are stranded."""
    rights: dict[str, int] = {}
    stranded: dict[str, int] = {}
    for replica, holding in sorted(found.items()):
        if holding.rights > 0:
            is_stranded = replica in outsiders or replica == NOBODY
            (stranded if is_stranded else rights)[f"{replica:016x}"] = holding.rights
    return rights, stranded
