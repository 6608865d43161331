"""The keys of a space omit the records of files, and nothing else."""

from __future__ import annotations

from pathlib import Path

from tests.support.serving import Served, run

_LOOK_ALIKES = ["//b//" + "0" * 32, "http://0123456789ab"]


def test_keys_omit_files_and_keep_keys_that_only_look_like_theirs(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.space("team")
        for number in range(12):
            await space.files.write(f"m{number}.md", "text")
        await space.files.write("scan", bytes(1 << 21))
        await space.files.write("logo", b"\0")
        await space.files.rename("m0.md", "n.md")
        await space.files.delete("m1.md")
        own = sorted(["a", "y", "z", *_LOOK_ALIKES])
        await space.put_many(dict.fromkeys(own, 1))
        assert await space.keys() == own
        for datatype in ("multi_value", "map", "document"):
            assert await space.keys(datatype) == []
        assert await space.keys(after="i", limit=1) == ["y"]
        assert await space.keys(after="y", limit=2, reverse=True) == own[2:0:-1]
        assert await space.keys(prefix="m") == []
        assert (await served.good("GET", "/v1/spaces/team/register"))["keys"] == own
        assert len(await space.all_keys(prefix="m")) >= 11

    run(tmp_path, scene)
