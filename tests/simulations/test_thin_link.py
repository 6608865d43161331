"""A region behind a thin link catches up through few peers, and stays reachable when they fail."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem.node.peers.pacing import UNPACED_PEERS
from simulations.campaign import run_seed
from simulations.deployment.description import read_deployment
from simulations.deployment.run import DeploymentRun

_HEALED_S = 125


def twelve_regions(folder: Path, mbit_per_s: float) -> DeploymentRun:
    """Return a run in which the region ``thin`` is cut off for two minutes."""
    regions = "".join(f"[regions.r{number}]\n" for number in range(1, 12))
    path = folder / "plan.toml"
    path.write_text(
        f"duration = 160\n{regions}[regions.thin]\nmbit_per_s = {mbit_per_s}\n"
        f'[workload]\nwrites_per_s = 0.05\n[[outages]]\ncut = "thin"\nat = 5\nlasts = 120\n'
    )
    return DeploymentRun(read_deployment(path))


def count_peers(run: DeploymentRun, after_s: float) -> list[int]:
    """Return a list that gets the thin node's number of peers some time after the healing."""
    counted: list[int] = []
    sync = run.world.machines["thin.1"].engine.sync
    run.world.after(_HEALED_S + after_s, lambda: counted.append(len(sync.by_replica)))
    return counted


@pytest.mark.deep
def test_thin_region_catches_up_through_few_peers_among_twelve(tmp_path: Path) -> None:
    run = twelve_regions(tmp_path, 0.024)
    counted = count_peers(run, 10)
    took_s = run.play().recoveries[0].catch_up_s["thin"]
    assert took_s is not None
    assert took_s < 30
    assert 1 <= counted[0] <= UNPACED_PEERS
    assert run.outcome().are_equal


@pytest.mark.deep
def test_region_with_fast_link_connects_to_all_within_seconds(tmp_path: Path) -> None:
    run = twelve_regions(tmp_path, 100)
    counted = count_peers(run, 6)
    took_s = run.play().recoveries[0].catch_up_s["thin"]
    assert took_s is not None
    assert took_s < 5
    assert counted == [11]


@pytest.mark.deep
@pytest.mark.parametrize("is_one_way", [False, True])
def test_thin_region_finds_other_relays_when_cut_off_from_its_first(
    tmp_path: Path, is_one_way: bool
) -> None:
    run = twelve_regions(tmp_path, 0.024)
    world, relays = run.world, list[str]()

    def cut() -> None:
        peers = world.machines["thin.1"].engine.sync.by_replica
        relays.extend(one.name for one in world.up() if one.engine.replica_id in peers)
        world.network.cut(relays, ["thin.1"], one_way=is_one_way)

    world.after(_HEALED_S + 10, cut)
    took_s = run.play().recoveries[0].catch_up_s["thin"]
    assert relays
    assert took_s is not None
    assert took_s < 90
    assert run.outcome().are_equal


@pytest.mark.deep
def test_thin_site_catches_up_through_few_peers_of_its_region(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text(
        'duration = 160\n[regions.eu]\n[sites.shop]\ncount = 15\nregion = "eu"\n'
        '[sites.thin]\nregion = "eu"\nmbit_per_s = 0.064\n'
        '[workload]\nwrites_per_s = 0.05\n[[outages]]\ncut = "thin"\nat = 5\nlasts = 120\n'
    )
    run = DeploymentRun(read_deployment(path))
    took_s = run.play().recoveries[0].catch_up_s["thin"]
    assert took_s is not None
    assert took_s < 30
    assert run.outcome().are_equal
    assert not any(machine.engine.epoch.away for machine in run.world.up())


@pytest.mark.slow
def test_batch_that_relay_forwards_is_not_sent_again_by_returning_origin() -> None:
    assert run_seed(3155).verdict == "pass"


def test_batch_that_new_peer_sends_is_not_forwarded_again_by_former_relay() -> None:
    assert run_seed(34399).verdict == "pass"


@pytest.mark.deep
def test_quiet_site_among_24_regions_moves_few_bytes_beyond_the_values(tmp_path: Path) -> None:
    regions = "".join(f"[regions.r{n}]\nnodes = 3\nwrites_per_s = 0.5\n" for n in range(4))
    shops = "".join(f"[regions.shop{n}]\n" for n in range(20))
    path = tmp_path / "plan.toml"
    workload = "[workload]\nwrites_per_s = 0.02\nvalue_bytes = 600\n"
    path.write_text(f"duration = 160\n{regions}{shops}{workload}")
    run = DeploymentRun(read_deployment(path))
    world, marks = run.world, []

    def mark() -> None:
        links = world.network.links.items()
        moved = sum(link.carried_bytes for ends, link in links for end in ends if "shop" in end)
        marks.append((moved / 20, sum(world.machines["shop0.1"].engine.state.vector.values())))

    world.after(40, mark)
    run.play()
    mark()
    moved, writes = (last - first for first, last in zip(*marks, strict=True))
    assert moved / (600 * writes) <= 3.5
