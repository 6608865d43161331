"""Machines with a folder each, over one space; their programs run when a test says so."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from inspect import isawaitable
from pathlib import Path
from typing import Any

from crdtmem.api.files import Files
from crdtmem.integrations.folder.driver import Folder
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, opened, store_of, with_memory
from tests.support.regions import Regions


class Killed(Exception):
    """The program ended here."""


class _Mortal:
    """Ends the program before or after the n-th call of the object's methods."""

    def __init__(self, inner: Any, tick: Callable[[], None]) -> None:
        self._inner = inner
        self._tick = tick

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        if not callable(found):
            return found

        def call(*arguments: Any, **options: Any) -> Any:
            self._tick()
            outcome = found(*arguments, **options)
            if not isawaitable(outcome):
                self._tick()
            return outcome

        return call


class Machine:
    """A machine with a folder."""

    def __init__(self, root: Path, files: Files) -> None:
        self.root = root
        self.files = files
        self.done: list[tuple[str, str]] = []
        self.questions: list[str] = []
        self.answer: bool | None = None
        """What a person answers to questions; ``None`` if there is no terminal."""
        self.was_killed = False
        self.between: Callable[[], None] | None = None
        """Is called once, before the folder's next file is exchanged: a person who saves then."""
        root.mkdir()

    async def sync(self, *, calls: int = 1 << 60) -> dict[str, str]:
        """Start the program, let it make folder and space equal, and end it.

        It is killed after so many calls. Returns the problems that it reports.
        """
        self.done.clear()
        self.was_killed = True
        left = [calls]

        def tick() -> None:
            left[0] -= 1
            if left[0] < 0:
                raise Killed

        async def confirm(question: str) -> bool:
            self.questions.append(question)
            return bool(self.answer)

        folder = Folder(
            self.root,
            self.files,
            confirm=None if self.answer is None else confirm,
            report=lambda *done: self.done.append(done),
        )
        with closing(folder.disk), closing(folder.journal), suppress(Killed):
            for name in ("disk", "journal", "_copies", "_files"):
                setattr(folder, name, _Mortal(getattr(folder, name), tick))
            exchange = folder.disk.exchange

            def exchange_late(path: str) -> Any:
                between, self.between = self.between, None
                if between is not None:
                    between()
                return exchange(path)

            folder.disk.exchange = exchange_late
            await folder.begin()
            await folder.settle()
            self.was_killed = False
        return folder.mirror.problems

    def write(self, path: str, text: str) -> None:
        """Save a file, in a new folder if need be."""
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def tree(self) -> dict[str, str]:
        """The files of the folder, without the program's own."""
        files = [path.relative_to(self.root) for path in self.root.rglob("*") if path.is_file()]
        return {
            str(file): (self.root / file).read_text()
            for file in files
            if file.parts[0] != ".crdtmem"
        }


async def meet(machines: Sequence[Machine]) -> dict[str, str]:
    """Synchronise all machines until none has anything to do, and return their common files."""
    for _ in range(10):
        is_settled = True
        for machine in machines:
            assert await machine.sync() == {}
            is_settled = is_settled and not machine.done
        if is_settled:
            break
    else:
        raise AssertionError(f"the folders do not settle: {[machine.done for machine in machines]}")
    trees = [machine.tree() for machine in machines]
    assert all(tree == trees[0] for tree in trees), trees
    return trees[0]


class Checked:
    """A machine as the checks of ``conformance`` know it."""

    def __init__(self, machine: Machine, runner: asyncio.Runner, regions: Regions | None) -> None:
        self.machine = machine
        self.root = machine.root
        self._runner = runner
        self._regions = regions

    def sync(self, steps: int | None = None) -> int | None:
        return self._runner.run(self._sync(steps))

    async def _sync(self, steps: int | None) -> int | None:
        if self._regions is not None:
            await self._regions.exchange()
        assert await self.machine.sync(calls=1 << 60 if steps is None else steps) == {}
        if self._regions is not None:
            await self._regions.exchange()
        return None if self.machine.was_killed else len(self.machine.done)


@contextmanager
def two_machines(*regions: str) -> Iterator[list[Checked]]:
    """Make two machines with one memory, or with one memory in each of two regions."""
    with asyncio.Runner() as runner, tempfile.TemporaryDirectory() as place:

        async def open_all() -> tuple[list[Memory], Regions | None]:
            memories = [await opened(fresh_url(), region=name) for name in regions or ("eu",)]
            return memories, await Regions.met(memories) if regions else None

        memories, met = runner.run(open_all())
        try:
            files = [memory.space("notes").files for memory in memories]
            machines = [
                Machine(Path(place) / name, one)
                for name, one in zip(("one", "two"), (*files, *files)[:2], strict=True)
            ]
            yield [Checked(machine, runner, met) for machine in machines]
        finally:
            for memory in memories:
                runner.run(memory.close())


class Shared:
    """Two machines over one memory, which can be lost, as the checks of ``conformance`` know it."""

    def __init__(self, place: Path, runner: asyncio.Runner) -> None:
        self._runner = runner
        self._backup = ""
        self.memory: Memory = runner.run(opened(fresh_url()))
        files = self.memory.space("notes").files
        self._machines = [Machine(place / name, files) for name in ("one", "two")]
        self.machines = [Checked(machine, runner, None) for machine in self._machines]

    def back_up(self) -> None:
        self._backup = fresh_url()
        store_of(self.memory).backup(self._backup.removeprefix("memory:"))

    def restore(self) -> None:
        self._replace(self._backup)
        self.back_up()

    def renew(self) -> None:
        self._replace(fresh_url())

    def _replace(self, url: str) -> None:
        self._runner.run(self.memory.close())
        self.memory = self._runner.run(opened(url))
        for machine in self._machines:
            machine.files = self.memory.space("notes").files


@contextmanager
def shared_memory() -> Iterator[Shared]:
    """Make two machines with one memory."""
    with asyncio.Runner() as runner, tempfile.TemporaryDirectory() as place:
        shared = Shared(Path(place), runner)
        try:
            yield shared
        finally:
            runner.run(shared.memory.close())


def play(tmp_path: Path, body: Callable[[Machine, Machine], Awaitable[None]]) -> None:
    async def run(memory: Memory) -> None:
        space = memory.space("notes")
        await body(Machine(tmp_path / "one", space.files), Machine(tmp_path / "two", space.files))

    with_memory(fresh_url(), run)
