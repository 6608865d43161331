"""Draws English sentences of a shop's customers and agents, as texts of a given length."""

from __future__ import annotations

from random import Random
from typing import Final

_WORDS: Final = {
    "who": "I|we|my sister|our neighbour|the driver|a colleague|the supplier|your technician|"
    "the night shift|another customer|the warehouse|my landlord|the manager|somebody upstairs",
    "did": "ordered|returned|repaired|measured|cancelled|collected|replaced|reserved|paid for|"
    "asked about|unpacked|forgot|delivered|compared|photographed|counted|assembled|exchanged",
    "kind": "blue|wooden|second|broken|heavy|cheaper|folding|electric|narrow|spare|waterproof|"
    "refurbished|oak|striped|quiet|portable|stainless|missing|discounted|handmade|original",
    "thing": "kettle|bookshelf|bicycle|jacket|printer|mattress|lamp|ladder|charger|suitcase|"
    "dishwasher|carpet|helmet|mirror|blender|tent|keyboard|curtain|drill|pushchair|radiator|sofa",
    "when": "yesterday|last Friday|this morning|in March|before the holidays|two weeks ago|"
    "after closing time|on Sunday|during the sale|around noon|earlier today|last winter",
    "then": "the receipt shows another price|one screw does not fit|nobody has called back|"
    "the box was already open|a refund takes five working days|it is still under warranty|"
    "the next van leaves at seven|that colour is sold out|the address needs a house number|"
    "a voucher would also be fine|the manual is only in French|stock arrives on Thursday|"
    "the card was charged twice|it makes a rattling noise|we can hold it at the counter",
    "link": "but|and|although|because|so|while",
}
_CHOICES: Final = {name: words.split("|") for name, words in _WORDS.items()}
_SENTENCES: Final = (
    "{who} {did} the {kind} {thing} {when}, {link} {then}.",
    "could you check order {number}, {link} tell me whether {then}?",
    "{when} {who} {did} a {thing} for {price} euros.",
    "according to ticket {number}, {then}.",
    "the {kind} {thing} costs {price} euros, {link} {then}.",
    "please note that {who} {did} item {number} {when}.",
)


def english(random: Random, size: int) -> str:
    """Return sentences of ``size`` bytes; the last one is cut short."""
    text = ""
    while len(text) < size:
        words = {name: random.choice(choices) for name, choices in _CHOICES.items()}
        number, price = random.randrange(10**5, 10**7), f"{random.uniform(3, 900):.2f}"
        sentence = random.choice(_SENTENCES).format(**words, number=number, price=price)
        text += f"{sentence[0].upper()}{sentence[1:]} "
    return f"{text[: size - 1]}."
