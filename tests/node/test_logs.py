"""The log of a node: UTC, one line per record for any text, reloaded after SIGHUP."""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem import __version__
from crdtmem.node.logs import JsonFormatter, TextFormatter
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import PATIENCE_S, wait_until

STAMP = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
FORGED = "key\n2026-01-01T00:00:00.000Z eu/a ERROR forged\x1b[2J\u2028\u202e"


def record(message: str, *arguments: object, **fields: object) -> logging.LogRecord:
    made = logging.LogRecord("crdtmem.mesh", 30, "file", 1, message, arguments, None)
    vars(made).update(fields)
    return made


def failed(text: str) -> logging.LogRecord:
    made = record("it failed")
    try:
        raise ValueError(text)
    except ValueError:
        made.exc_info = sys.exc_info()
    return made


def test_text_line_has_time_in_utc_node_level_and_message() -> None:
    made = record("%s is dead", "us/b")
    made.created = 1_767_225_600.25
    line = TextFormatter("eu/a").format(made)
    assert line == "2026-01-01T00:00:00.250Z eu/a WARNING us/b is dead"


@pytest.mark.parametrize("formatter", [TextFormatter("eu/a"), JsonFormatter("eu/a")])
def test_user_text_cannot_forge_log_record(formatter: logging.Formatter) -> None:
    line = formatter.format(record("wrote %s", FORGED))
    assert line.isprintable()
    lines = formatter.format(failed(FORGED)).splitlines()
    assert all(line.isprintable() for line in lines)
    assert sum(re.match(STAMP, line) is not None for line in lines) <= 1


@pytest.mark.parametrize("formatter", [TextFormatter("eu/a"), JsonFormatter("eu/a")])
def test_log_shows_no_password_of_a_url(formatter: logging.Formatter) -> None:
    url = "https://ann:s3cret@models/v1"
    shown = formatter.format(record("%s is away", url)) + formatter.format(failed(url))
    assert "https://ann:***@models/v1" in shown
    assert "s3cret" not in shown


def test_json_line_has_the_fields_of_its_record() -> None:
    said = json.loads(JsonFormatter("eu/a").format(record("x", alarm="disk", level="forged")))
    assert re.fullmatch(STAMP, said.pop("time"))
    assert said == {
        "level": "warning",
        "node": "eu/a",
        "logger": "crdtmem.mesh",
        "message": "x",
        "alarm": "disk",
    }
    assert "ValueError: no" in json.loads(JsonFormatter("eu/a").format(failed("no")))["traceback"]


WRITES_IN_ALL_WAYS = """
import logging, sys, threading, warnings
from crdtmem.node.logs import set_up_logs
from crdtmem.node.settings import Settings

class Broken:
    def __del__(self):
        raise ValueError("in a finalizer")

def fail():
    raise ValueError("in a thread")

set_up_logs(Settings(log_format="json"))
warnings.warn("old")
thread = threading.Thread(target=fail)
thread.start()
thread.join()
Broken()
logging.getLogger("asyncio").error("of a library")
print("printed", "in", "parts", file=sys.stderr)
sys.stderr.write("unfinished")
raise ValueError("at the end")
"""


@pytest.mark.slow
def test_every_line_of_a_json_log_is_json() -> None:
    done = subprocess.run(
        [sys.executable, "-c", WRITES_IN_ALL_WAYS],
        capture_output=True, text=True, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=False,
    )  # fmt: skip
    said = [json.loads(line) for line in done.stderr.splitlines()]
    text = "\n".join(one["message"] + one.get("traceback", "") for one in said)
    for part in (
        "UserWarning: old", "ValueError: in a thread", "ValueError: in a finalizer", "of a library",
        "printed in parts", "unfinished", "ValueError: at the end",
    ):  # fmt: skip
        assert part in text


@pytest.mark.deep
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--log-format=json", "--bogus"], "No such option '--bogus'"),
        (["--set", "log_format=json", "--region=X Y"], "--region: region: String should match"),
        (["--log-format=json", "--store=sqlite:////nowhere/store.db"], "opening failed"),
        (["--config=settings.toml"], "there is no setting 'unknown'"),
    ],
)
def test_error_that_ends_a_node_is_a_record(
    tmp_path: Path, arguments: list[str], error: str
) -> None:
    (tmp_path / "settings.toml").write_text('log_format = "json"\nunknown = 1\n')
    done = crdtmem("node", "--listen=127.0.0.1:0", *arguments, cwd=tmp_path)
    assert done.returncode in (2, 5)
    said = [json.loads(line) for line in done.stderr.splitlines()]
    assert error in said[-1]["message"]


@pytest.mark.slow
def test_crash_of_the_interpreter_is_a_record_of_the_next_start(tmp_path: Path) -> None:
    command = [
        sys.executable, "-X", "faulthandler", "-m", "crdtmem", "node", "--log-format=json",
        f"--store=sqlite:///{tmp_path}/store.db", "--listen=127.0.0.1:0",
    ]  # fmt: skip
    logged = []
    for number in (signal.SIGSEGV, signal.SIGTERM):
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
        ) as node:  # fmt: skip
            assert node.stdout is not None
            assert node.stdout.readline().startswith("ready")
            node.send_signal(number)
            logged.append(node.communicate(timeout=PATIENCE_S)[1])
    for log in logged:
        assert all("time" in json.loads(line) for line in log.splitlines())
    (crash,) = (one for one in map(json.loads, logged[1].splitlines()) if "traceback" in one)
    assert "Fatal Python error: Segmentation fault" in crash["traceback"]
    assert not list(tmp_path.glob("*-crash"))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path, "--log-format=json", sealed=True) as started:
        yield started


def records(node: NodeProcess) -> list[dict[str, Any]]:
    return [json.loads(line) for line in node.log().splitlines() if line.startswith("{")]


def test_log_reports_start_recovery_and_stop(node: NodeProcess) -> None:
    assert node.stop() == 0
    said = records(node)
    messages = [one["message"] for one in said]
    assert messages[0] == f"crdtmem {__version__} starts, store {node.store}"
    recovery = next(one for one in said if "recovered" in one["message"])
    assert (recovery["keys"], recovery["records"]) == (0, 0)
    assert "SIGTERM received" in messages
    assert messages[-1].startswith("stopped after")


@pytest.mark.slow
def test_sighup_reloads_log_settings_and_names_what_needs_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "settings.toml"
    path.write_text('log_level = "info"\n')
    listeners = ("--http=127.0.0.1:0", "--set=probes.listen=127.0.0.1:0")
    with NodeProcess(tmp_path, f"--config={path}", *listeners, sealed=True) as node:
        path.write_text('log_level = "nonsense"\n')
        node.signal(signal.SIGHUP)
        wait_until(lambda: "SIGHUP: nothing was reloaded" in node.log(), "refusal")
        path.write_text('log_format = "json"\n[clock]\nskew_alarm_ms = 7\n')
        node.signal(signal.SIGHUP)
        (said,) = wait_until(lambda: records(node), "record in JSON")
        assert "restart the node for clock.skew_alarm_ms" in said["message"]
        assert node.stop() == 0


IN_A_TERMINAL = """
import os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)
os.login_tty(int(sys.argv[1]))
os.execv(sys.executable, [sys.executable, "-m", "crdtmem", "node", *sys.argv[2:]])
"""


@pytest.mark.slow
def test_node_stops_cleanly_when_its_terminal_closes(tmp_path: Path) -> None:
    screen, terminal = os.openpty()
    socket = tmp_path / "sock"
    arguments = ("--store=memory:", f"--socket={socket}", "--listen=127.0.0.1:0")
    with subprocess.Popen(
        [sys.executable, "-c", IN_A_TERMINAL, str(terminal), *arguments], pass_fds=[terminal]
    ) as node:
        os.close(terminal)
        shown = b""
        while b"ready " not in shown:
            shown += os.read(screen, 4096)
        assert socket.exists()
        os.close(screen)
        assert node.wait(PATIENCE_S) == 0
    assert not socket.exists()
