"""Simulated worlds whose machines find each other by the mesh."""

from __future__ import annotations

from simulations.cluster_setup import await_mesh, found_by_mesh
from simulations.mesh import VirtualMesh
from simulations.node import Machine
from simulations.world import World

REGIONS = ("eu-west", "us-east", "eu-west", "us-east", "ap-south")


def world_of(machines: int = 3, kind: str = "swift", seed: int = 1) -> World:
    """Return a world of machines ``m0``, ``m1``… whose mesh has converged."""
    world = World(seed, mesh_kind=kind)
    for number in range(machines):
        world.add(f"m{number}", REGIONS[number])
    world.seed_mesh()
    found_by_mesh(world)
    await_mesh(world)
    return world


def mesh_of(machine: Machine) -> VirtualMesh:
    assert machine.mesh is not None
    return machine.mesh
