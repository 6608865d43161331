"""Takes the pictures of the manual: ``python -m tests.node.http.pages.screenshots [FOLDER]``.

With a folder, all tours are pictured there instead, each wide and narrow, light and dark.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import tempfile
from pathlib import Path

from tests.node.http.pages.desk_tour import TOURS, running_desk, take
from tests.support.capabilities import ROOT
from tests.support.waiting import every

_IN_MANUAL = (
    "overview", "recall", "thread", "run", "conflicts", "tasks", "task", "groups", "user",
)  # fmt: skip
_LOOKS = {"light": 1_100, "dark": 1_100, "light-narrow": 375, "dark-narrow": 375}
_WORK_S = 120
"""The desk works for so long first, so that the charts show something."""


async def picture(target: Path | None) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with running_desk(Path(folder)) as desk:
            async for worked_s in every(1):
                if target or worked_s >= _WORK_S:
                    break
            for look, width in [*_LOOKS.items()][: None if target else 1]:
                size = {"width": width, "height": 400}
                async with desk.tab(viewport=size, color_scheme=look.partition("-")[0]) as tab:
                    for tour in [one for one in TOURS if target or one.__name__ in _IN_MANUAL]:
                        await take(tour, tab)
                        file = ROOT / "docs" / "pictures" / f"console-{tour.__name__}.png"
                        file = target / f"{tour.__name__}-{look}.png" if target else file
                        clip = {"x": 0, "y": 0, "width": width, "height": 1_500 if target else 900}
                        await tab.screenshot(path=file, full_page=True, clip=clip)
                        print(file)


if __name__ == "__main__":
    # Some of the desk's tasks fail on purpose.
    logging.disable(logging.ERROR)
    asyncio.run(picture(Path(sys.argv[1]) if sys.argv[1:] else None))
