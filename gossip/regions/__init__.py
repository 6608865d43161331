"""Membership across regions: gateways, and the views of regions that they exchange.

Pure state machines. Imports ``pool``, and what ``pool`` may import.
"""
