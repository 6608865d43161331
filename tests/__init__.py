"""The tests of crdtmem. Folders mirror the source; `python -m tests.bench` measures."""
