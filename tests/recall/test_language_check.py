"""A space is noted if most facts are not in English; never for English, code, numbers or names."""
# ruff: noqa: RUF001

from __future__ import annotations

import asyncio
import inspect
from pathlib import Path

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.recall.language_check import LanguageCheck, is_mostly_foreign
from tests.support.memories import with_memory

# Model-written; short, as an extractor words them.
FOREIGN = {
    "de": "Wohnt in Bremen|Mag keinen Fisch|Fährt mit dem Zug|Hat eine Katze|Sammelt Briefmarken",
    "nl": "Woont in Delft|Eet geen vis|Gaat met de trein|Heeft een kat|Werkt bij Philips",
    "fr": "Habite à Lyon|Ne mange pas de poisson|Prend le train|A un chat|Déteste le bruit",
    "it": "Vive a Torino|Non mangia pesce|Prende il treno|Ha un gatto|Colleziona francobolli",
    "pt": "Mora em Braga|Não come peixe|Vai de comboio|Tem um gato|Coleciona selos",
    "pl": "Mieszka w Gdańsku|Nie je ryb|Jeździ pociągiem|Ma kota|Uczy się grać",
    "tr": "Bursa'da oturuyor|Balık yemez|Trenle işe gider|Bir kedisi var|Müzik dinlemeyi çok sever",
    "id": "Tinggal di Bandung|Tidak makan ikan|Pergi dengan kereta|Punya kucing yang tua|Suka teh",
    "ru": "Живёт в Казани|Не ест рыбу|Ездит поездом|Есть кошка|Собирает марки",
    "ar": "يسكن في مدينة عمان|لا يأكل السمك أبدا|يسافر بالقطار|عنده قطة|يجمع الطوابع",
    "hi": "पुणे में रहता है|मछली नहीं खाता है|रेलगाड़ी से दफ्तर जाता है|उसके पास एक बिल्ली है",
    "th": "อาศัยอยู่ที่เชียงใหม่|ไม่กินปลา|เดินทางด้วยรถไฟ|เลี้ยงแมวหนึ่งตัว",
    "ko": "부산에 산다|생선을 먹지 않는다|기차로 출근한다|고양이가 있다",
    "zh": "住在成都|不吃鱼|每天坐火车上班|养了一只猫|喜欢收集邮票",
}
GERMAN = FOREIGN["de"].split("|")
ENGLISH = ["Lives in Bremen", "Eats no fish", "Takes the train", "Has a cat", "Collects stamps"]
UNREMARKABLE = {
    "english": ENGLISH,
    "loanwords": ["Runs a café", "Sent her résumé", "Likes crème brûlée", "Is naïve", "Has a cat"],
    "names": [
        *("Ursula von der Leyen", "Leonardo da Vinci", "José María Núñez", "Rio de Janeiro"),
        *("Vincent van Gogh", "Иван Петров", "Анна Смирнова", "Ольга Ким"),
        *("张伟", "王芳", "김민수", "田中 太郎"),
    ],
    "numbers": [f"{number * 7919} 2031-05-{number:02} 4.5" for number in range(1, 9)],
    "commands": ["du -sh /var", "su - postgres", "ls -la", "del x", "var un = ni", "git log"],
    "code": inspect.getsource(asyncio.base_events).splitlines(),
    "minority": [*GERMAN[1:4], *ENGLISH],
    "few": GERMAN[2:4],
}


@pytest.mark.parametrize("language", FOREIGN)
def test_short_facts_of_another_language_are_foreign(language) -> None:
    assert is_mostly_foreign([(text, 1) for text in FOREIGN[language].split("|")])


@pytest.mark.parametrize("kind", UNREMARKABLE)
def test_other_texts_are_not_foreign(kind) -> None:
    assert not is_mostly_foreign([(text, 1) for text in UNREMARKABLE[kind]])


def test_check_follows_the_facts_of_users_and_neither_opens_nor_unpacks(tmp_path: Path) -> None:
    url, check = f"sqlite:///{tmp_path}/store.db", LanguageCheck()

    async def foreign(memory: Memory):
        return await memory.recall_indexer.in_turns(
            check.foreign_spaces(memory.engine.replica, None)
        )

    async def scene(memory: Memory) -> None:
        await memory.space("team").set_policy(Policy(facts_per_user=True))
        for user, texts in (("ada", ENGLISH), ("bo", GERMAN * 3)):
            assert await foreign(memory) == []
            for at, text in enumerate(texts):
                await memory.space("team").facts.of(user=user).add(f"{text} {at}")
        await memory.space("lab").facts.of(user="ada").add("The lab is closed.")
        assert await foreign(memory) == [("team",)]
        replica = memory.engine.replica
        replica.state.packing.allowance_bytes = 0
        while replica.pack():
            continue
        table = replica.state.find(user_space(("team",), "bo"), FACT)
        check._known.clear()
        assert await foreign(memory) == [("team",)]
        assert table.packed is not None
        assert await memory.recall_indexer.status() == []

    with_memory(url, scene)
