"""Authenticates API keys, and ends the requests and connections of a revoked or expired key.

Each face (control socket, WebSockets, HTTP) passes a key to ``credential_of`` once per connection,
or once per HTTP request. The ``Credential`` holds the verbs wrapped in the checks of ``rules``, and
the face calls these.

Each connection of the control protocol, and each HTTP request, is registered with ``watch_key``.
Every ``LOOK_S`` the gate checks the keys of all of them: after a key was revoked, has expired or
has got other rights, they end within ``LOOK_S`` of the moment at which this node learns of it. Work
that outlasts its request checks ``Grant.has_ended`` itself: see ``lasting_writes`` and
``peers.invitations``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from cachetools import FIFOCache

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.coordination.tasks import TaskHome
from crdtmem.errors import ConfigError, InvalidValue, Unauthenticated
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.access.key_records import MOST_KEYS, KeyRecord, KeyRecords
from crdtmem.node.access.rates import Rate, written_bytes
from crdtmem.node.access.reads import DailyReads
from crdtmem.node.access.rules import READS, check_named_place, check_named_space, check_of
from crdtmem.node.access.tokens import digest_of, find_key, id_of, matches

if TYPE_CHECKING:
    from crdtmem.node.handlers.request import Handler, Quick, VerbRequest

LOOK_S: Final = 1.0
"""Seconds between two checks of the keys of open connections."""

IDENTITY: Final = "identity"
"""Verb of callers with a key: answers the rights of that key, as ``authenticate`` does."""

_FILE_CHECK_S: Final = 5.0
_MOST_CACHED: Final = 1_024
_log = logging.getLogger("crdtmem.access")


def no_key_yet(listen: str, setting: str = "http.listen") -> ConfigError:
    """Return the error of a node that requires API keys and has no valid one."""
    return ConfigError(
        f"clients of {listen} need an API key, and there is none yet",
        hint="make one with `crdtmem keys generate admin.key`, and name that file in "
        f"http.admin_key_file; or start without {setting}, and run `crdtmem keys create`",
        settings=(setting, "http.admin_key_file"),
    )


def invalid_key_error() -> Unauthenticated:
    """Return the one error for an API key that is unknown, revoked or expired."""
    return Unauthenticated(
        "this API key is not valid: it is unknown here, revoked or expired",
        hint="make one with `crdtmem keys create`",
    )


class Credential:
    """A valid API key, and the verbs wrapped in the checks for its grant.

    If the key has a rate, each call of a verb counts as a request. An HTTP request may call several
    verbs: ``for_request`` counts it as one.
    """

    __slots__ = (
        "_checked", "certificate", "digest", "expires_us", "grant", "handlers", "quick", "rate",
        "slot",
    )  # fmt: skip

    def __init__(
        self,
        grant: Grant,
        digest: bytes,
        slot: Any,
        expires_us: int | None,
        verbs: tuple[Mapping[str, Handler], Mapping[str, Quick]],
        reads: DailyReads,
        rate: Rate | None = None,
    ) -> None:
        self.grant = grant
        self.digest = digest
        self.slot = slot
        self.expires_us = expires_us
        self.rate = rate
        # The name in the client's certificate, if that stands for the key.
        self.certificate = ""
        self._checked: dict[str, Handler] = {}
        self.handlers = self._checked if rate is None else {}
        self.quick: dict[str, Quick] = {}
        self.serve(verbs, reads)

    def serve(
        self, verbs: tuple[Mapping[str, Handler], Mapping[str, Quick]], reads: DailyReads
    ) -> None:
        """Set the verbs, also for the connections that use this credential already."""
        grant, rate, (handlers, quick) = self.grant, self.rate, verbs
        if rate is not None and rate.limits_bytes:
            handlers = {**handlers, "commit": _with_write_limit(handlers["commit"], rate)}
        self._checked.update(
            (verb, _checked(handler, _access_check_for(grant, verb, reads)))
            for verb, handler in handlers.items()
        )
        # A client that authenticates by certificate learns its key's id and author this way.
        self._checked[IDENTITY] = lambda request, _: request.set_result(grant.as_value())
        if rate is None:
            self.quick.update(
                (verb, _with_access_check(answer, _access_check_for(grant, verb, reads)))
                for verb, answer in quick.items()
            )
        elif self.handlers is not self._checked:
            # Without quick verbs, each request reaches a handler, and is counted there; but not by
            # the result of ``for_request``.
            self.handlers.update(
                (verb, _with_request_limit(one, rate)) for verb, one in self._checked.items()
            )

    @property
    def uncounted(self) -> Mapping[str, Handler]:
        """The verbs with all checks but that of the rate of requests."""
        return self._checked

    def for_request(self) -> Credential:
        """Count one request, and return a credential whose verbs do not count.

        Raises ``Overloaded`` beyond the key's rate.
        """
        if self.rate is None:
            return self
        self.rate.count_request(elapsed_us())
        single = copy(self)
        single.handlers = self._checked
        return single


def _access_check_for(grant: Grant, verb: str, reads: DailyReads) -> Callable[[Any], Any]:
    """Return a function that checks a request body of ``verb`` against the grant.

    That function raises ``Forbidden`` or returns the body to execute, and notes reads in the audit
    log. It skips the check for most reads: those of a space that the grant is known to cover and
    whose read is in today's audit log already.
    """
    check, is_read = check_of(grant, verb), verb in READS
    seen = grant.read if is_read and check in (check_named_space, check_named_place) else ()

    def admit(body: Any) -> Any:
        try:
            is_seen = body[0] in seen
        except IndexError, KeyError, TypeError:
            # It has no space, or the wrong shape.
            is_seen = False
        if is_seen:
            return body
        checked = check(grant, body)
        if is_read:
            reads.note(grant, body[0])
        return checked

    return admit


def _checked(handler: Handler, admit: Callable[[Any], Any]) -> Handler:
    return lambda request, body: handler(request, admit(body))


def _with_access_check(answer: Quick, admit: Callable[[Any], Any]) -> Quick:
    """Wrap the function of a quick verb so that each body passes ``admit`` first."""
    return lambda bodies: answer(list(map(admit, bodies)))


def _with_request_limit(handler: Handler, rate: Rate) -> Handler:
    """Wrap a handler so that each request first counts against the API key's rate limit."""

    def handle(request: VerbRequest, body: Any) -> None:
        rate.count_request(elapsed_us())
        handler(request, body)

    return handle


def _with_write_limit(handler: Handler, rate: Rate) -> Handler:
    """Wrap the handler of ``commit`` so that it enforces the key's limit on written bytes."""

    def handle(request: VerbRequest, body: Any) -> None:
        rate.admit_write(elapsed_us())
        # Measured first: an error after the handler would deny a write that is on its way.
        size_bytes = written_bytes(body)
        handler(request, body)
        rate.count_write(size_bytes, elapsed_us())

    return handle


class Gate:
    """Authenticates the callers of one node.

    ``key_file`` holds an operator's key that is valid at this node without a record.
    """

    def __init__(self, memory: Memory, reads: DailyReads, key_file: str = "") -> None:
        self._memory = memory
        self.now_us = memory.now_us
        """Returns the node's date, by which API keys begin and end."""
        self.records = KeyRecords(memory)
        self._reads = reads
        self.handlers: Mapping[str, Handler] = {}
        self.quick: Mapping[str, Quick] = {}
        self._known: FIFOCache[str, Credential] = FIFOCache(_MOST_CACHED)
        # By the common name of a client certificate: the revision of the records, and its key then.
        self._certified: dict[str, tuple[object, Credential]] = {}
        self._key_file = key_file
        self._file_id, self._file_digest = "", b""
        # By key id, for keys with a rate: the count outlives the credential.
        self._rates: dict[str, Rate] = {}
        self._open_uses: dict[object, tuple[Credential, Callable[[], object]]] = {}
        self._used_us: FIFOCache[str, int] = FIFOCache(MOST_KEYS)
        self._timer: asyncio.TimerHandle | None = None
        self._file_due_s = 0.0
        self._file_watchers: list[Callable[[], None]] = []
        if key_file:
            self._read_file()

    def serve(self, handlers: Mapping[str, Handler], quick: Mapping[str, Quick]) -> None:
        """Set the verbs that callers with a key can use."""
        self.handlers, self.quick = handlers, quick

    def cancel_claims_of_ended_keys(self) -> None:
        """Let the task home ask this gate whether an API key has been revoked or has expired.

        The home then cancels the claims that were made with such a key. Called for each new engine.
        """
        home = self._memory.engine.deciders[TaskHome.label]
        assert isinstance(home, TaskHome)
        home.has_ended = self.has_ended

    def verbs_changed(self) -> None:
        """Update the credentials in use after ``handlers`` or ``quick`` has changed."""
        for credential in self._in_use():
            credential.serve((self.handlers, self.quick), self._reads)

    def _in_use(self) -> list[Credential]:
        """Return the credentials that connections and caches hold; some more than once."""
        held = [credential for credential, _ in self._open_uses.values()]
        certified = [credential for _, credential in self._certified.values()]
        return [*held, *certified, *self._known.values()]

    # ------------------------------------------------------------------ authentication

    @property
    def has_valid_key(self) -> bool:
        """Whether at least one key is valid at this node now."""
        return bool(self._file_id) or self.records.has_valid(self.now_us())

    def credential_of(self, token: str) -> Credential:
        """Return the credential of a key.

        Raises ``Unauthenticated``, with the same message for unknown, revoked and expired keys, and
        ``NotCaughtUp`` for a key whose record may not have arrived yet.
        """
        self._reset_reads_daily()
        key_id = id_of(token)
        known = self._known.get(key_id)
        if known is None or not self._is_current(known):
            known = self._look_up(key_id) if key_id else None
        if known is None and key_id and self.records.slot(key_id) is None:
            self.records.require_caught_up()
        if known is None or not matches(token, known.digest):
            raise invalid_key_error()
        return known

    def last_uses(self) -> dict[str, int]:
        """Return when each API key was last used at this node; an open connection counts as now."""
        connected = [credential.grant.key_id for credential, _ in self._open_uses.values()]
        return {**self._used_us, **dict.fromkeys(connected, self.now_us())}

    def has_ended(self, key_id: str, was_used_here: bool = True) -> bool:
        """Return whether a key that was valid once is revoked, expired or deleted now.

        A key without a record counts as ended only if it ``was_used_here``: otherwise it may be the
        key in another node's ``http.admin_key_file``, which has no record.
        """
        if key_id == self._file_id:
            return False
        if self.records.slot(key_id) is None:
            return was_used_here
        record = self.records.find(key_id)
        return record is None or not record.is_valid(self.now_us())

    def is_still_valid(self, credential: Credential) -> bool:
        """Return whether a credential can be used again for another request with its key."""
        self._reset_reads_daily()
        return self._is_current(credential)

    def credential_of_certificate(self, name: str) -> Credential:
        """Return the credential of the latest valid key that was made for a certificate's name.

        Raises ``Unauthenticated`` and ``NotCaughtUp``. The caller has verified the certificate.
        """
        self._reset_reads_daily()
        found = self._certificate_credential(name)
        if found is None:
            self.records.require_caught_up()
            raise Unauthenticated(
                f"no valid API key was made for the certificate {name!r:.100}",
                hint="make one with `crdtmem keys create --certificate-name NAME`",
            )
        return found

    def _certificate_credential(self, certificate: str) -> Credential | None:
        """Return the credential of the newest valid API key for a client certificate, or ``None``.

        The result is cached until any key record changes.
        """
        revision = self.records.revision()
        known = self._certified.get(certificate)
        if known is not None and known[0] == revision and self._is_current(known[1]):
            return known[1]
        at_us = self.now_us()
        records = [one for one in self.records if one.certificate == certificate]
        valid = [(one.created_us, one.key_id) for one in records if one.is_valid(at_us)]
        found = self._look_up(max(valid)[1]) if valid else None
        if found is None:
            return None
        found = copy(found)
        found.certificate = certificate
        if len(self._certified) >= _MOST_CACHED:
            self._certified.clear()
        self._certified[certificate] = revision, found
        return found

    def require_read(self, grant: Grant, verb: str, body: Any) -> None:
        """Check a read against the grant and note it in the audit log, as ``verb`` would.

        Raises ``Forbidden``.
        """
        _access_check_for(grant, verb, self._reads)(body)

    def _reset_reads_daily(self) -> None:
        """When a new day begins, forget which spaces were read, so that reads are audited again."""
        if self._reads.begins_day(self.now_us()):
            for credential in self._in_use():
                credential.grant.read.clear()

    def _look_up(self, key_id: str) -> Credential | None:
        """Build and cache the credential of a key; return ``None`` if the key is not valid."""
        self._known.pop(key_id, None)
        verbs = self.handlers, self.quick
        if key_id == self._file_id:
            grant = Grant(key_id, Role.ADMIN, (), author="operator", kind="person", trust=0)
            found = Credential(grant, self._file_digest, None, None, verbs, self._reads)
        else:
            slot, record = self.records.slot(key_id), self.records.find(key_id)
            if record is None or not record.is_valid(self.now_us()):
                return None
            rate = self._rate_of(record)
            ends_us = record.expires_us
            found = Credential(
                record.grant(), record.digest, slot, ends_us, verbs, self._reads, rate
            )
        found.grant.has_ended = partial(self.has_ended, key_id)
        self._known[key_id] = found
        return found

    def _rate_of(self, record: KeyRecord) -> Rate | None:
        """Return the counter of a key's rate; ``None`` for a key without one."""
        limits = record.rate, record.rate_bytes
        if not any(limits):
            return None
        rate = self._rates.get(record.key_id)
        if rate is None or rate.limits != limits:
            if len(self._rates) >= MOST_KEYS:
                self._rates.clear()
            rate = self._rates[record.key_id] = Rate(*limits)
        return rate

    def _is_current(self, credential: Credential) -> bool:
        """Whether a credential is valid and its record is unchanged."""
        key_id = credential.grant.key_id
        if credential.slot is None:
            return key_id == self._file_id and credential.digest == self._file_digest
        if credential.expires_us is not None and self.now_us() >= credential.expires_us:
            return False
        return self.records.slot(key_id) is credential.slot

    def _is_valid(self, credential: Credential) -> bool:
        """Whether the key of a credential is still valid, with the same rights.

        Unlike ``_is_current``, this accepts a record that was loaded again unchanged. A certificate
        is valid only for the latest key that was created for its name.
        """
        if credential.certificate:
            found = self._certificate_credential(credential.certificate)
        elif self._is_current(credential):
            return True
        else:
            found = self._look_up(credential.grant.key_id)
        if found is None or found.digest != credential.digest:
            return False
        return found.grant.as_value() == credential.grant.as_value()

    # ------------------------------------------------------------------ open connections

    def watch_key(
        self, connection: object, credential: Credential, end: Callable[[], object]
    ) -> None:
        """Call ``end`` once the key of ``connection`` has ended; ``unwatch_key`` cancels that.

        ``connection`` is any object that stands for an open connection or request.
        """
        self._open_uses[connection] = credential, end
        self._schedule_check()

    def unwatch_key(self, connection: object) -> None:
        """Remove a connection or request that is over. Idempotent."""
        if (use := self._open_uses.pop(connection, None)) is not None:
            self._used_us[use[0].grant.key_id] = self.now_us()

    def _schedule_check(self) -> None:
        if self._timer is None and (self._open_uses or self._file_watchers):
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._run_periodic_check)

    def _run_periodic_check(self) -> None:
        """Check watched files, close the connections of ended keys, and schedule the next run."""
        self._timer = None
        self._reset_reads_daily()
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._file_due_s:
            self._file_due_s = now_s + _FILE_CHECK_S
            for on_due in self._file_watchers:
                on_due()
        for connection, (credential, end) in list(self._open_uses.items()):
            if not self._is_valid(credential):
                self.unwatch_key(connection)
                key_id = credential.grant.key_id
                _log.info("API key %s has ended, and so does its connection or request", key_id)
                end()
        self._schedule_check()

    def close(self) -> None:
        """Stop all checks. Idempotent."""
        self._open_uses.clear()
        self._file_watchers.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # ------------------------------------------------------------------ files

    def start(self) -> None:
        """Begin to reload the key file every few seconds."""
        if self._key_file:
            self.watch_files(self.reload)

    def watch_files(self, on_due: Callable[[], None]) -> None:
        """Call ``on_due`` every few seconds, until ``close``."""
        self._file_watchers.append(on_due)
        self._schedule_check()

    def _read_file(self) -> None:
        token = find_key(self._key_file)
        if self._file_id and not token:
            _log.warning("API key %s has ended with its file %s", self._file_id, self._key_file)
        self._file_id, self._file_digest = id_of(token), digest_of(token)

    def reload(self) -> None:
        """Read the key file again: the key ends when the file is deleted, or holds another one.

        If the file cannot be read, the key stays as it was, and the error is logged.
        """
        if not self._key_file:
            return
        try:
            self._read_file()
        except ConfigError as error:
            _log.error("the key of http.admin_key_file stays as it was: %s", error)

    def require_revocable(self, key_id: str) -> None:
        """Raise ``InvalidValue`` for the key in ``http.admin_key_file``: it is not revocable."""
        if key_id and key_id == self._file_id:
            raise InvalidValue(
                f"API key {key_id} is that of http.admin_key_file and ends with {self._key_file}",
                hint="write another key into the file on every node that has it, or delete the "
                "file and the setting; `crdtmem keys revoke ID --descendants` ends the keys that "
                "were created with it",
            )
