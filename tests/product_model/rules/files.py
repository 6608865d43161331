"""Rules for the files of a space."""

from __future__ import annotations

from collections.abc import Callable

from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED, Space, Write
from tests.product_model.step import Step, rule

PATHS = ("notes/plan.md", "notes/über uns.md", "todo.txt")


def check_files(step: Step, space: Space) -> None:
    files, held = MEMORY.space(*space).files, step.model.files[space]
    step.expect([file.path for file in step.read(files.list())], sorted(held))
    for path, content in held.items():
        step.expect(step.read(files.read(path)), content)


def adopt_files(step: Step, is_affected: Callable[[Space, Write], bool]) -> None:
    """Take from the product the files that an undo or an erasure may have changed.

    Texts merge by lines, which the model does not repeat. It keeps each path without an affected
    write, and the checks of tags hold for the others.
    """
    for place, writes in step.model.file_writes.items():
        if any(is_affected(place.space, write) for write in writes):
            files, held = MEMORY.space(*place.space).files, step.model.files[place.space]
            before = step.model.tags_in(list(held.values()))
            held.pop(place.key, None)
            if any(file.path == place.key for file in step.product.embedded(files.list())):
                held[place.key] = step.product.embedded(files.read(place.key))
            for word, tag in step.model.tags_in(held.get(place.key)).items():
                tag.origin = tag.origin if word in before else "restored file"


def _note(step: Step, path: str, content: str | None) -> None:
    step.model.file_writes[step.place("file", path)].append(step.written(content or REMOVED))
    step.model.files[step.labels].pop(path, None)
    if content is not None:
        step.model.files[step.labels][path] = content


@rule
def write_file(step: Step) -> None:
    path = step.one_of(*PATHS)
    if (old := step.model.files[step.labels].get(path)) is not None:
        refused = MEMORY.session(about="a stranger").space(*step.labels).files
        step.refused(refused.write(path, "other words"), "invalid_value")
        step.person = ""
    files, line = step.marked.files, f"{step.text('file')} is noted\n"
    before = step.cluster.settle()
    if not old:
        how = [files.write(path, line)] + ([files.create(path, line)] if old is None else [])
        new, call = line, step.one_of(*how)
    else:
        new, call = step.one_of(
            (old + line, files.write(path, old + line, base=old)),
            (line + old, files.insert(path, 0, line)),
            (line, files.str_replace(path, old, line)),
        )
    step.expect(step.write(call)["path"], path)
    _note(step, path, new)
    check_files(step, step.labels)
    assert line in step.read(files.view(path)) + "\n"
    if old is not None:
        step.expect(step.read(files.as_of(before).read(path)), old)
    step.read(files.history(path), may=step.gaps)


@rule
def rename_or_delete_file(step: Step) -> None:
    held, files = step.model.files[step.labels], step.authored.files
    if not held:
        write_file(step)
    step.person = ""
    path, free = step.one_of(*sorted(held)), [path for path in PATHS if path not in held]
    if free and step.one_of(True, False):
        step.write(files.rename(path, free[0]))
        _note(step, free[0], held[path])
        _note(step, path, None)
        # The two paths now share their past.
        writes = step.model.file_writes
        shared = writes[step.place("file", path)] + writes[step.place("file", free[0])]
        for place, own in writes.items():
            if place.space == step.labels and any(write in shared for write in own):
                writes[place] = shared
    else:
        step.write(files.delete(path))
        _note(step, path, None)
        if step.one_of(True, False):
            assert step.write(files.purge()) >= 1
    check_files(step, step.labels)
