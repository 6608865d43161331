"""Adds the default model to crdtmem's wheel, since wordllama has no wheel for this Python.

So recall needs no network after ``pip install .`` on any platform. If the download fails, the
installation goes on, and the first recall tries again: a client needs no model at all.

The model's licence comes from wordllama's wheel too, and the metadata names it as a
``License-File``. The sdist gets only the licence, since its wheel must have the same metadata.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MODEL = "crdtmem/recall/embedders/static_model"
LICENCE = f"{MODEL}/LICENSE"


class ModelHook(BuildHookInterface):
    """Runs ``crdtmem.recall.embedders.static_files``, and includes the files that it saves."""

    _folder: TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Download the model. An editable installation gets it in a folder that git ignores."""
        command = [sys.executable, "-m", "crdtmem.recall.embedders.static_files"]
        if version != "editable":
            self._folder = TemporaryDirectory()
            command.append(self._folder.name)
        if subprocess.run(command, cwd=self.root, check=False).returncode:  # noqa: S603
            self.app.display_warning("crdtmem will download its model at the first recall")
        elif self._folder:
            self._copy_licence(self._folder.name)
            if self.target_name == "wheel":
                build_data["force_include"][self._folder.name] = MODEL
        if (licence := Path(self.root, LICENCE)).is_file():
            self.metadata.core.license_files.append(LICENCE)
            if self.target_name == "sdist":
                build_data["force_include"][str(licence)] = LICENCE

    def _copy_licence(self, folder: str) -> None:
        """Copy the licence into the source, the only place where hatchling reads licence files."""
        try:
            Path(self.root, MODEL).mkdir(exist_ok=True)
            shutil.copyfile(Path(folder, "LICENSE"), Path(self.root, LICENCE))
        except OSError as error:
            self.app.display_warning(f"the model's licence is only beside its weights: {error}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the downloaded files."""
        if self._folder:
            self._folder.cleanup()
