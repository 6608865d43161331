"""Pairs of an earlier and a later statement, by their relation. Model-written and model-labelled.

A pair is labelled ``replaces`` only if its later statement tells of a change; one that merely gives
another value is labelled ``conflicts``. None of them occurs in the judge's prompt.
"""

from __future__ import annotations

from typing import Final

PAIRS: Final = {
    "same": (
        ("Alice lives in Rome", "Alice's home is in Rome"),
        ("Ben is allergic to peanuts", "Ben has a peanut allergy"),
        ("The meeting starts at noon", "The meeting begins at 12:00"),
        ("Chen works as a nurse", "Chen is a nurse by profession"),
        ("Dana owns two cats", "Dana has 2 cats"),
        ("Emil is Farah's father", "Farah is a child of Emil"),
        ("The API is written in Go", "Go is the language of the API"),
        ("Gus does not eat meat", "Gus eats no meat"),
        ("Hana prefers email to calls", "Hana would rather get an email than a call"),
        ("Invoice 88 is paid", "Invoice 88 has been settled"),
        ("Backups run every night", "There is a nightly backup"),
        ("Jon was born in Lima", "Lima is Jon's birthplace"),
        ("Kira speaks fluent Polish", "Kira is fluent in Polish"),
        ("The warranty lasts two years", "The warranty runs for 24 months"),
        ("Leo is afraid of flying", "Flying scares Leo"),
    ),
    "replaces": (
        ("Alice lives in Rome", "Alice moved to Oslo"),
        ("Ben works at a bank", "Ben left the bank and joined a startup"),
        ("The meeting is on Monday", "The meeting was postponed to Thursday"),
        ("Chen is single", "Chen got married last week"),
        ("Dana drives a Fiat", "Dana sold her Fiat and drives a Volvo now"),
        ("Emil smokes", "Emil has quit smoking"),
        ("The service runs on MySQL", "The service was migrated to PostgreSQL"),
        ("Gus is a student", "Gus graduated in June"),
        ("Hana's phone number ends in 41", "Hana has a new phone number, ending in 97"),
        ("Ticket 12 is open", "Ticket 12 has been closed"),
        ("The plan costs 10 euros", "The price of the plan rose to 12 euros"),
        ("Jon leads the design team", "Mia took over the design team from Jon"),
        ("Kira drinks coffee every morning", "Kira no longer drinks coffee"),
        ("The parcel is in transit", "The parcel was delivered today"),
        ("Leo has a broken arm", "Leo's arm has healed"),
    ),
    "conflicts": (
        ("Alice was born in 1990", "Alice was born in 1985"),
        ("Ben is allergic to peanuts", "Ben has never had any allergy"),
        ("Yesterday's meeting lasted one hour", "Yesterday's meeting lasted three hours"),
        ("Chen is an only child", "Chen has an older sister"),
        ("Dana's blood type is A", "Dana's blood type is O"),
        ("Emil is older than Farah", "Farah is older than Emil"),
        ("The outage on 3 May was caused by DNS", "DNS had no part in the outage on 3 May"),
        ("Gus has never been to Japan", "Gus spent his childhood in Japan"),
        ("Hana won the 2021 final", "Hana lost the 2021 final"),
        ("Invoice 88 was issued in March", "Invoice 88 was issued in August"),
        ("The capital of Veltria is Orn", "The capital of Veltria is Maas"),
        ("Jon was born in Lima", "Jon was born in Quito"),
        ("Kira signed the contract on Friday", "Kira never signed the contract"),
        ("The novel has 300 pages", "The novel has 520 pages"),
        ("Leo's eyes are blue", "Leo's eyes are brown"),
    ),
    "compatible": (
        ("Alice likes tea", "Alice likes jazz"),
        ("Ben lives in Rome", "Carla lives in Oslo"),
        ("The meeting is on Monday", "The meeting is in room 4"),
        ("Chen speaks French", "Chen speaks Korean"),
        ("Dana has a cat", "Dana adopted a dog"),
        ("Emil lives in Rome", "Emil visited Oslo last week"),
        ("The capital of France is Paris", "The capital of Spain is Madrid"),
        ("Gus works at a bank", "Gus's sister left her job at a bank"),
        ("Hana was born in Lima", "Hana lives in Quito"),
        ("Ticket 12 is open", "Ticket 13 has been closed"),
        ("Backups run every night", "The office has a new kitchen"),
        ("Jon is allergic to peanuts", "Jon is allergic to pollen"),
        ("Kira swims on Mondays", "Kira runs on Fridays"),
        ("The basic plan costs 10 euros", "The premium plan costs 25 euros"),
        ("Leo likes cats", "Leo does not like dogs"),
    ),
}
