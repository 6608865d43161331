"""Rules that read in one step and write back in another, so that any rule can fall between."""

from __future__ import annotations

from typing import NamedTuple

from crdtmem import Context
from tests.product_model.calls import MEMORY
from tests.product_model.model import Place
from tests.product_model.rules.values import REGISTERS, check_key
from tests.product_model.step import Step, rule


class _Work(NamedTuple):
    place: Place
    person: str
    text: str
    context: Context


@rule
def begin_work(step: Step) -> None:
    """Write and read a text about a person, as an agent does before it asks its model."""
    step.person = step.user
    place, text = step.place("register", step.one_of(*REGISTERS)), step.text("register")
    step.write(step.marked.put(place.key, text))
    step.model.write(place, step.written(text))
    step.product.unfinished.append(_Work(place, step.person, text, check_key(step, place).context))


@rule
def write_back(step: Step) -> None:
    """Store the result of all work that has begun, at this step's node."""
    step.key = None
    if not step.product.unfinished:
        begin_work(step)
    while step.product.unfinished:
        place, step.person, read, context = step.product.unfinished.pop()
        space = MEMORY.session(author=step.author, about=step.person).made_from(context)
        register = space.space(*place.space).register(place.key)
        if step.model.tags[read].is_erased:
            step.refused(register.set(read), "condition_failed")
        else:
            step.write(register.set(result := step.text("register")))
            step.model.write(place, step.written(result))
        check_key(step, place)
