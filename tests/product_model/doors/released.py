"""The client of the previous release as a door, in a process that imports that release.

It may know fewer fields than the present one: those that it knows must be equal.
"""

from __future__ import annotations

import io
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from crdtmem.crdt.file_keys import file_of
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import unpacked
from tests.product_model.calls import CLASS, Call, NotOffered, Refusal, links_of, plain
from tests.product_model.doors.base import Answer, Door, parts_of
from tests.support.capabilities import ROOT


class ReleasedClient:
    """The process of the release; it connects to the node that each call names."""

    def __init__(self, folder: Path) -> None:
        environment = unpacked(PREVIOUS_RELEASE, folder)
        environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.product_model.doors.released_client"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=folder,
            env=environment,
        )

    def ask(self, url: str, call: Call) -> Any:
        """Return the plain answer to a call. Raises ``NotOffered``."""
        packed = io.BytesIO()
        _Packer(packed).dump((url, call))
        self._process.stdin.write(packed.getvalue())
        self._process.stdin.flush()
        answer = pickle.load(self._process.stdout)
        if isinstance(answer, NotOffered):
            raise answer
        return answer

    def close(self) -> None:
        self._process.communicate(timeout=50)


class _Packer(pickle.Pickler):
    """Sends tokens as their texts. Other objects of this version mean nothing to a release."""

    def persistent_id(self, value: Any) -> Any:
        if type(value).__name__ in ("Context", "Observed"):
            return type(value).__name__, str(value)
        module = type(value).__module__
        if module.startswith("crdtmem") or type(value).__name__ == "function":
            raise NotOffered
        return None


class Released(Door):
    takes_keys = False
    client: ClassVar[ReleasedClient]

    def answer(self, call: Call) -> Answer:
        if self.cluster.has_groups and "user" in parts_of(call).scopes:
            raise NotOffered  # The release reads only the named space, as the changelog says.
        if parts_of(call).by.get("about") and parts_of(call).datatype in ("counter", "g_counter"):
            raise NotOffered  # The release drops the mark before it sends, as the changelog says.
        answer = self.client.ask(self.socket, call)
        if isinstance(answer, Refusal):
            return Answer(answer)
        if links_of(call)[-1].name == "keys":
            # The release lists the records of files too, as the changelog says.
            answer = [key for key in answer if file_of(key) is None]
        return Answer(answer, partial(_known, answer))


def _known(released: Any, present: Any) -> Any:
    """Return an answer of this version with the fields that the answer of the release has."""
    present = plain(present)
    if type(released) is dict and type(present) is dict:
        if CLASS not in released:
            if "dot" in released and "parts" not in released:
                present.pop("parts", None)  # The release builds the sides of a file's conflict.
            return {name: _known(released.get(name), one) for name, one in present.items()}
        if type(released.get("instruction")) is list and present.get("instruction"):
            # In the hits of a search the release has a list here, also with a node of its own.
            present["instruction"] = [*present["instruction"]]
        return {name: _known(released[name], present.get(name)) for name in released}
    if type(present) in (list, tuple) and type(released) in (list, tuple):
        if len(present) == len(released):
            return type(present)(map(_known, released, present, strict=False))
    return present


@contextmanager
def released_door(folder: Path) -> Iterator[type[Door]]:
    """Start a client of the previous release, and yield its door."""
    with closing(ReleasedClient(folder / "release")) as client:
        yield type("Released", (Released,), {"name": PREVIOUS_RELEASE, "client": client})
