"""Former members do not delay the acknowledgements that are forwarded to a newcomer."""

import pytest

from tests.support.engines import World
from tests.support.former_members import add_former_members


@pytest.mark.deep
@pytest.mark.slow
def test_newcomer_soon_learns_of_distant_copies_after_many_former_members() -> None:
    world = World(1)
    near, *far = world.cluster("abc")
    add_former_members([near, *far], 1_000, at_once=50)
    new = world.node("new").start()
    world.link(new, near)
    world.until(lambda: new.engine.replica.writable, "admission")
    epoch, vector = new.engine.epoch, new.put("key", 1).context.vector
    # In an idle cluster, the next turn comes with the first ping, after five seconds.
    world.until(lambda: epoch.acknowledged_by(vector) == epoch.members, "copies", limit_s=6)
