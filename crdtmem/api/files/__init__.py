"""Files of a space: texts that merge by lines, and binary files, under paths.

``space.files`` returns a ``Files``. It stores each file in existing datatypes (see ``records``), so
nodes of any version replicate them.
"""

from __future__ import annotations

from crdtmem.api.files.files import Files, FileVersion
from crdtmem.api.files.records import FileInfo

__all__ = ["FileInfo", "FileVersion", "Files"]
