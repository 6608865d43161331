"""The desk's measure of a node's memory tells allocations from slack and from mapped files."""

import mmap
import os
import platform
import subprocess
import sys

import pytest

from simulations.desk.watched_node import mapped_file_bytes, weight, weight_in_fork


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports resident file pages")
def test_mapped_file_bytes_count_a_mapped_file_and_not_its_copy(tmp_path):
    size, path = 32 << 20, tmp_path / "model"
    path.write_bytes(bytes(size))
    before = mapped_file_bytes()
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        copy = mapped.read()
        assert mapped_file_bytes() - before == pytest.approx(len(copy), rel=0.5)


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc reports its allocations")
@pytest.mark.parametrize(
    ("work", "allocated_mib", "slack_mib"),
    [
        ("held = b'x' * (8 << 20)", 8, 0),
        ("held = [bytes(223) for _ in range(1 << 17)][::4]", 8.25, 24),
        ("pack(bytes(40 << 20))", 0, 0),
        ("encode_body(bytes(40 << 20))", 0, 0),
        ("encode_body([bytes(40 << 20), 1 << 100])", 0, 0),
        ("for n in range(10_000): _model()[1].encode(f'ticket-{n}')", 0, 0),
    ],
    ids=["large object", "freed objects", "batch", "answer", "answer with a dot", "many words"],
)
def test_work_leaves_only_its_result_allocated(work, allocated_mib, slack_mib):
    program = f"""
from crdtmem.api.wire.framing import encode_body
from crdtmem.crdt.codec import pack
from crdtmem.recall.embedders.static import _model
from simulations.desk.watched_node import allocated_bytes, allocator, slack_bytes
_model()[1].encode("first")
allocator.give_back()
before = allocated_bytes(), slack_bytes()
{work}
allocator.give_back()
print(allocated_bytes() - before[0], slack_bytes() - before[1])
"""
    printed = subprocess.check_output([sys.executable, "-c", program])
    allocated, slack = [int(number) / 2**20 for number in printed.split()]
    assert allocated == pytest.approx(allocated_mib, abs=1)
    assert slack == pytest.approx(slack_mib, abs=4)


@pytest.mark.parametrize("place", [0, 1])
def test_weight_counts_one_large_value_among_many_small_ones_once(place):
    table = [bytes(99) + number.to_bytes(2) for number in range(10_000)]
    before = weight([table])
    table[place] = bytes(1 << 20)
    assert weight([table, {"again": table[place]}]) - before == pytest.approx(1 << 20, abs=500)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only POSIX systems fork")
def test_weight_in_fork_equals_weight():
    tables = [{str(number): [number, bytes(number)] for number in range(1_000)}]
    assert weight_in_fork(tables) == weight(tables) > 500_000


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only POSIX systems fork")
def test_weight_in_fork_raises_if_the_walk_fails():
    with pytest.raises(RuntimeError, match="has failed"):
        weight_in_fork(1 // number for number in (1, 0))
