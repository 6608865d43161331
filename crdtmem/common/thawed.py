"""Makes instances of a frozen dataclass several times as fast as its constructor does.

That constructor sets each field by a call. A *thawed* subclass sets its slots directly, and its
instance then takes the frozen class, whose layout is the same.
"""

from __future__ import annotations

from dataclasses import MISSING, field, fields, make_dataclass
from functools import cache
from typing import Any


@cache
def thawed(kind: Any) -> Any:
    """Return a subclass that takes all fields by place or name; set ``__class__`` to freeze one.

    ``kind`` has slots. A field that has no default there is ``None`` unless it is given.
    """
    declared = [
        (one.name, Any, field(default=None if one.default is MISSING else one.default))
        if one.default_factory is MISSING
        else (one.name, Any, field(default_factory=one.default_factory))
        for one in fields(kind)
    ]
    plain: Any = make_dataclass(kind.__name__, declared, repr=False, eq=False)
    own = {"__setattr__": object.__setattr__, "__delattr__": object.__delattr__}
    return type(kind)(kind.__name__, (kind,), {"__slots__": (), "__init__": plain.__init__, **own})
