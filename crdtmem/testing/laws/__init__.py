"""Checks the laws of a rule, a merge function or a model. It needs the extra ``testing``.

Regions converge under any rule, because they all keep one of its answers. So convergence does not
show that the answer is independent of the accidents of replication: the order of the siblings,
which of them met first, and which came twice. ``check_laws`` varies these accidents.
"""

from __future__ import annotations

from crdtmem.testing.laws.check import check_laws
from crdtmem.testing.laws.failures import LawBroken, NothingChecked
from crdtmem.testing.laws.model_check import MergeExample, ModelReport

__all__ = ["LawBroken", "MergeExample", "ModelReport", "NothingChecked", "check_laws"]
