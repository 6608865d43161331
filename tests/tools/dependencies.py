"""Names, for each dependency, the test file that shows what it is used for.

As a program it runs these tests; ``tox run -e oldest`` does so with the oldest versions that
``pyproject.toml`` allows. ``tests/test_package.py`` compares the table with that file.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from typing import Final

TESTS: Final[Mapping[str, str]] = {
    "aiohttp": "tests/node/http/test_websocket.py",
    "cachetools": "tests/api/test_lost_writes.py",
    "click": "tests/cli/test_members.py",
    "cramjam": "tests/node/kafka/wire/test_records.py",
    "cryptography": "tests/gossip/wire/test_sealed_streams.py",
    "google-crc32c": "tests/node/kafka/wire/test_records.py",
    "jinja2": "tests/node/http/pages/test_pages.py",
    "jsonschema-rs": "tests/crdt/streams/test_rules.py",
    "markupsafe": "tests/node/http/pages/test_pages.py",
    "msgpack": "tests/crdt/test_codec.py",
    "numpy": "tests/recall/test_vectors.py",
    "openapi-pydantic": "tests/node/http/test_openapi.py",
    "pathspec": "tests/cli/test_folder.py",
    "pip": "tests/recall/embedders/test_static_files.py",
    "prometheus-client": "tests/cli/test_status_and_probes.py",
    "psutil": "tests/system/test_process.py",
    "pycrdt": "tests/crdt/datatypes/test_yjs_updates.py",
    "pydantic": "tests/node/http/test_problems.py",
    "pywin32": "tests/system/test_files.py",
    "rapidfuzz": "tests/crdt/edits/test_rules.py",
    "rich": "tests/cli/test_tables.py",
    "safetensors": "tests/recall/embedders/test_embedders.py",
    "scikit-learn": "tests/recall/embedders/test_embedders.py",
    "sortedcontainers": "tests/replica/test_key_order.py",
    "tokenizers": "tests/recall/embedders/test_embedders.py",
    "tomlkit": "tests/cli/test_join.py",
    "tzdata": "tests/api/streams/test_event_time.py",
    "uvloop": "tests/node/test_node.py",
    "zstandard": "tests/integrations/sessions/test_rollouts.py",
}

_OF_SCHEMAS: Final = "tests/crdt/schemas/test_keywords.py", "tests/crdt/schemas/test_models.py"
"""Replicas with the oldest validator must reach the same verdicts as those with the newest."""

if __name__ == "__main__":
    files = sorted({*TESTS.values(), *_OF_SCHEMAS})
    sys.exit(subprocess.call([sys.executable, "-m", "pytest", "-q", "-m", "", *files]))
