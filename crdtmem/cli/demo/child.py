"""Runs one region's node in the demo, and stops it when the demo's process ends.

The demo holds the write end of the node's standard input and never writes to it. When the demo
ends, even if it is killed, the kernel closes that pipe. A thread waits for this and stops the node.

The only argument is a JSON object of settings, by their dotted names.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading

from crdtmem.cli.node import serve
from crdtmem.errors import CrdtmemError
from crdtmem.node.settings_loader import load_settings
from crdtmem.runtime.allocator import keep_pages_of_answers
from crdtmem.system.process import prepare_stdin_thread


def _stop_with_parent() -> None:
    # Reads block until the pipe is closed: nobody ever writes to it.
    while os.read(sys.stdin.fileno(), 4096):
        continue
    os.kill(os.getpid(), signal.SIGTERM)


def main(arguments: list[str]) -> int:
    """Run a node with the settings in ``arguments[0]``; return the process's exit code."""
    keep_pages_of_answers()
    prepare_stdin_thread()
    threading.Thread(target=_stop_with_parent, daemon=True).start()
    try:
        serve(load_settings(None, {}, json.loads(arguments[0])), as_json=True)
    except CrdtmemError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
