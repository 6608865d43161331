"""Simulated time, network, disks and clocks, which the test kit and the simulator share."""
