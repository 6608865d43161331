"""Prints what the pyproject.toml of the current folder requires, with the extras in the argument.

pip cannot install a project's libraries without its source, and ignores a mistyped extra.
"""

import sys
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
offered, lines = project["optional-dependencies"], project["dependencies"]
for extra in sys.argv[1].replace(",", " ").split():
    if extra not in offered:
        sys.exit(f"EXTRAS names {extra!r}, which is no extra; choose from: {', '.join(offered)}")
    lines += offered[extra]
sys.stdout.writelines(f"{line}\n" for line in lines)
