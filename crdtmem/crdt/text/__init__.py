"""Compares, parses and formats text.

* ``spelling``: finds a name whether its accents are composed or decomposed.
* ``look_alikes``: unifies characters that look alike, for searches.
* ``scripts``: splits writing that has no spaces into pieces.
* ``wording``: the spelling and the words by which statements are compared.
* ``backing``: guesses from those words how far one statement backs another.
* ``written_forms``: finds a name in escaped text.
* ``timestamps``: converts between text, ``datetime`` and microseconds.
* ``base64url``: encodes and decodes tokens and cursors.
* ``counted``: formats amounts, such as "2 entries" and "1.5 MiB".
"""
