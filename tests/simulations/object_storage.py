"""An object storage in memory, for the archives of simulated nodes."""

from __future__ import annotations

from types import SimpleNamespace


class Objects(dict[str, bytes]):
    """An object storage in memory, with the interface of ``obstore``, that fails at times."""

    prefix = None

    def _fail(self) -> None:
        self.calls = getattr(self, "calls", 0) + 1
        if self.calls % 7 == 0:
            raise OSError("the storage fails")

    def put(self, name: str, data: bytes) -> None:
        self._fail()
        self[name] = data

    def get(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(bytes=lambda: self[name])

    def list(self, folder: str) -> SimpleNamespace:
        names = [{"path": name} for name in self if name.startswith(folder)]
        return SimpleNamespace(collect=lambda: names)

    def delete(self, name: str) -> None:
        self._fail()
        del self[name]
