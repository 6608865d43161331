"""Runs a node as a service of the user: by ``systemd --user``, or by launchd on macOS.

Nothing is ever installed for the whole system. The service has a fixed name, so each user has at
most one. An existing service of that name that runs other settings is left alone.
"""

from __future__ import annotations

import os
import plistlib
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crdtmem.errors import ConfigError

_NAME: Final = "crdtmem"
_UNIT: Final = """\
# Written by "crdtmem join"; "crdtmem leave" removes it.
[Unit]
Description=crdtmem node
StartLimitIntervalSec=0

[Service]
Type=notify
WorkingDirectory={folder}
ExecStart={command}
Restart=on-failure
RestartSec=5

[Install]
WantedBy=default.target
"""


class Service(NamedTuple):
    """A systemd or launchd user service: its definition file and the commands that manage it."""

    file: Path
    content: str
    start: tuple[tuple[str, ...], ...]
    end: tuple[tuple[str, ...], ...]
    shown_by: str

    def register(self) -> None:
        """Write the file and start the service. Raises ``ConfigError``."""
        from crdtmem.store.files import BY_UMASK, replacing

        if not self.file.exists():
            self.file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(self.file.resolve(), mode=BY_UMASK) as file:
                file.write(self.content.encode())
        elif self.file.read_text(encoding="utf-8") != self.content:
            raise ConfigError(
                f"{self.file} runs another node",
                hint="run `crdtmem leave` for that node, or join with --no-service",
            )
        for command in self.start:
            _run(command)

    def remove(self) -> bool:
        """End the service and delete its file; return whether there was one for this node."""
        if not self.file.exists() or self.file.read_text(encoding="utf-8") != self.content:
            return False
        for command in self.end:
            _run(command)
        self.file.unlink()
        return True


def _result(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - constants


def _run(command: Sequence[str]) -> None:
    done = _result(command)
    if done.returncode:
        raise ConfigError(
            f"{shlex.join(command)} failed: {done.stderr.strip()}",
            hint="or start the node yourself: --no-service",
        )


def user_service(command: Sequence[str], folder: Path) -> Service | None:
    """Return the definition of a user service that runs ``command`` in ``folder``.

    Returns ``None`` if neither launchd nor a systemd user manager is available.
    """
    if sys.platform == "darwin":
        label, target = f"org.{_NAME}.node", f"gui/{os.getuid()}"
        file = Path.home() / "Library" / "LaunchAgents" / f"{label}.plist"
        job = {
            "Label": label,
            "ProgramArguments": list(command),
            "WorkingDirectory": str(folder),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "StandardErrorPath": str(Path.home() / "Library" / "Logs" / f"{_NAME}.log"),
        }
        start = (("launchctl", "bootstrap", target, str(file)),)
        end = (("launchctl", "bootout", f"{target}/{label}"),)
        content = plistlib.dumps(job).decode()
        return Service(file, content, start, end, f"launchctl print {target}/{label}")
    manager = ("systemctl", "--user")
    if shutil.which(manager[0]) is None:
        return None
    # Fails without a manager for this user, as in a container.
    if _result((*manager, "show-environment")).returncode:
        return None
    home = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    content = _UNIT.format(
        folder=str(folder).replace("%", "%%"), command=" ".join(map(_quote_for_systemd, command))
    )
    return Service(
        Path(home, "systemd", "user", f"{_NAME}.service"),
        content,
        ((*manager, "daemon-reload"), (*manager, "enable", "--now", "--no-block", _NAME)),
        ((*manager, "disable", "--now", _NAME),),
        f"systemctl --user status {_NAME}",
    )


def _quote_for_systemd(word: str) -> str:
    """Quote a word of a command for systemd."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped.replace("%", "%%").replace("$", "$$")}"'
