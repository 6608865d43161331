"""Patterns decide what stays in the folder, except for secrets and for what runs programs."""

from __future__ import annotations

import pytest

from crdtmem.integrations.folder.ignore import Ignored


@pytest.mark.parametrize(
    ("path", "is_ignored"),
    [
        ("notes/a.md", False),
        ("a.log", True),
        ("keep.log", False),
        ("notes/node_modules/x.js", True),
        (".env", True),
        (".env.example", False),
        ("drafts/a.md", True),
        ("drafts/.env.example", True),
        (".gitignore", False),
        ("hg/notes.md", False),
    ],
)
def test_patterns_decide_what_is_ignored(path: str, is_ignored: bool) -> None:
    assert Ignored("*.log\n!keep.log\n/drafts/\n")(path) is is_ignored


@pytest.mark.parametrize("spelling", ["{}", "sub/{}", "{}. ", "{}::$INDEX_ALLOCATION", "\u200c{}"])
def test_no_pattern_opens_folders_whose_settings_run_programs(spelling: str) -> None:
    for folder in (".crdtmem", ".git", ".hg", ".svn", ".jj", ".sl", "_darcs", "CRDTME~1", "git~1"):
        path = spelling.format(folder)
        for name in (path, path.upper()):
            patterns = f"!{name}/\n!{name}/**\n"
            assert Ignored(patterns)(f"{name}/config"), name
            assert Ignored("", patterns)(f"{name}/config"), name


@pytest.mark.parametrize("name", [".env", ".ENV", ".env.local", "id_rsa", "a/Server.key"])
def test_only_patterns_of_this_machine_include_secrets(name: str) -> None:
    patterns = f"!{name}\n"
    assert Ignored(patterns)(name)
    assert not Ignored("", patterns)(name)
    assert not Ignored("*.*\n", patterns)(name)
    assert Ignored("", f"!{name}\n{name}\n")(name)
