"""Tests the Base64 text of tokens and cursors."""

import base64

import pytest

from crdtmem.crdt.text import base64url


@pytest.mark.parametrize("size", [0, 254, 255, 256])
def test_text_equals_that_of_the_standard_library_without_padding(size):
    data = bytes(range(size))
    text = base64url.encode(data)
    assert text == base64.urlsafe_b64encode(data).decode().rstrip("=")
    assert base64url.decode(text, strict=True) == data


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("strict", [True, False])
def test_standard_alphabet_decodes_without_a_warning(strict):
    assert base64url.decode("+/8", strict=strict) == b"\xfb\xff"


@pytest.mark.parametrize("text", ["A", "AAAA\n", "AA!A", "AAé"])
def test_strict_decoding_refuses_damaged_text(text):
    with pytest.raises(ValueError, match=r"(?i)base64|ascii"):
        base64url.decode(text, strict=True)


def test_lenient_decoding_skips_a_line_break():
    assert base64url.decode("AAAA\n", strict=False) == bytes(3)
