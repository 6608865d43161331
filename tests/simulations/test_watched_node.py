"""The desk's measure of a node's memory leaves out the pages of mapped files."""

import mmap
import sys

import pytest

from simulations.desk.watched_node import mapped_file_bytes


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports resident file pages")
def test_mapped_file_bytes_count_a_mapped_file_and_not_its_copy(tmp_path):
    size, path = 32 << 20, tmp_path / "model"
    path.write_bytes(bytes(size))
    before = mapped_file_bytes()
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        copy = mapped.read()
        assert mapped_file_bytes() - before == pytest.approx(len(copy), rel=0.5)
