"""``crdtmem files`` lists, reads, explains and restores the files of a space."""

from __future__ import annotations

from crdtmem import connect_sync
from tests.cli.conftest import Outcome, Run
from tests.support.processes import NodeProcess


def test_files_are_listed_read_and_explained(run: Run, node: NodeProcess) -> None:
    def ask(name: str, *arguments: str) -> Outcome:
        return run("files", name, "cli/files", *arguments, "--node", node.url)

    with connect_sync(node.url) as memory:
        files = memory.session(author="ada").space("cli", "files").files
        files.write("notes/a.md", "one\n")
        files.write("notes/a.md", "two\n")
        files.write("b.bin", b"\0")
    assert ask("list").out.split() == ["1", "b.bin", "4", "notes/a.md"]
    assert (ask("list", "note").code, ask("list", "note").err) == (
        0,
        "no files in cli/files, folder note\n",
    )
    first, second = ask("history", "notes/a.md", "--json").json["versions"]
    assert (first["author"], second["size"]) == ("ada", 4)
    assert ask("read", "notes/a.md", f"--as-of={first['dot']}").out == "one\n"
    assert ask("read", "notes/a.md", "--json").json["text"] == "two\n"
    missing = ask("read", "c")
    assert (missing.code, "no file or folder is called 'c'" in missing.err) == (4, True)


def test_deleted_folder_is_restored_beside_newer_files(run: Run, node: NodeProcess) -> None:
    def restore(path: str, moment: str) -> Outcome:
        arguments = "--as-of", moment, "--author=bob", "--node", node.url, "--json"
        return run("files", "restore", "cli/restore", path, *arguments)

    contents = {"notes/a.md": "one\n", "notes/b/c.bin": b"\0", "notes/d.md": "d\n", "e.md": "e\n"}
    with connect_sync(node.url) as memory:
        files = memory.session(author="ada").space("cli", "restore").files
        for path, content in contents.items():
            files.write(path, content)
        files.rename("notes/d.md", "d.md")
        before = files.history("notes/a.md")[0].dot
        complete = files.history("d.md")[0].dot
        files.delete("notes")
        files.delete("e.md")
        files.write("notes/a.md", "newer\n")
        assert restore("notes", complete).json == {"restored": ["notes/b/c.bin"]}
        assert restore("notes", complete).json == {"restored": []}
        assert [file.path for file in files.list()] == ["d.md", "notes/a.md", "notes/b/c.bin"]
        assert (files.read("notes/a.md"), files.read("notes/b/c.bin")) == ("newer\n", b"\0")
        assert restore("notes/a.md", before).json == {"restored": ["notes/a.md"]}
        assert files.read("notes/a.md") == "one\n"
        assert files.history("notes/a.md")[-1].author == "bob"
        assert restore("f.md", before).code == 4


def test_lists_of_keys_show_files_by_their_paths(run: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        space = memory.space("cli", "keys")
        for path, content in {"a": "one\n", "b": b"\0" * (2 << 20), "c": "gone\n"}.items():
            space.files.write(path, content)
        space.files.rename("a", "notes/a")
        space.files.delete("c")
        space.put("http://x", 1)
        assert space.keys() == ["http://x"]
        kept = {"keys": [*space.all_keys()]}
        kept["items"] = [key for key, kinds in space.all_keys().items() if "register" in kinds]
    listed = run("list", "cli/keys", "--node", node.url).out
    rows = [line.strip("│ ").split() for line in listed.splitlines() if "│" in line]
    assert rows == [["notes/a", "│", "file"], ["b", "│", "file"], ["http://x", "│", "register"]]
    selected = run("select", "cli/keys", "--node", node.url).out
    rows = [line.strip("│ ").split(" │ ") for line in selected.splitlines() if "│" in line]
    assert [[part.strip() for part in row[1:]] for row in rows] == [
        ["notes/a", "file, 4 bytes"],
        ["b", "file, 2097152 bytes"],
        ["http://x", "1"],
    ]
    for command, name in (("list", "keys"), ("select", "items")):
        items = run(command, "cli/keys", "--node", node.url, "--json").json[name]
        assert [item["key"] for item in items] == kept[name]
    # A page whose keys are all internal is skipped.
    first = run("select", "cli/keys", "--limit=1", "--node", node.url)
    assert ("notes/a" in first.out, "there is more" in first.err) == (True, True)
