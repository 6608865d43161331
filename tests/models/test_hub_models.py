"""Tests which commit of a model is loaded, and when the network is asked."""

from __future__ import annotations

import pytest

from crdtmem.models.hub_models import COMMITS, from_hub
from tests.support.capabilities import needs

PINNED, OTHER = "Xenova/all-MiniLM-L6-v2", "0" * 40


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "cached", "downloads"),
    [(PINNED, COMMITS[PINNED], []), (PINNED, OTHER, [COMMITS[PINNED]]), ("my/model", OTHER, [])],
)
def test_hub_is_asked_only_for_a_missing_commit(tmp_path, monkeypatch, model, cached, downloads):
    needs("sentences")
    from huggingface_hub import hf_hub_download

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder, asked = tmp_path / f"models--{model.replace('/', '--')}", []
    file = folder / "snapshots" / cached / "config.json"
    for path in (file, folder / "refs" / "main"):
        path.parent.mkdir(parents=True)
        path.write_text(cached)

    def load(revision, local_files_only):
        if not local_files_only:
            asked.append(revision)
            raise ConnectionError
        return hf_hub_download(model, file.name, revision=revision, local_files_only=True)

    assert (from_hub(model, file.name, load), asked) == (str(file), downloads)
