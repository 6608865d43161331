"""Makes the ``Job`` for background work of a session."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from crdtmem.api.jobs.job import Job
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import Closed, CrdtmemError


def job_of(session: Session, name: str, space: SpaceName, log: logging.Logger) -> Job:
    """Return a job whose problems are about no person, and have no author but an API key's."""
    return Job(
        name, space, session._backend, session.session(author="", about=())._commit_operation, log
    )


async def tolerating[T](consequence: str, call: Callable[[], Awaitable[T]]) -> T | None:
    """Return the result of a call; if that fails while the memory is open, log a consequence."""
    try:
        return await call()
    except Closed:
        raise
    except CrdtmemError as error:
        logging.getLogger("crdtmem.learning").info("%s: %s", consequence, error)
        return None
