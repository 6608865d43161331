"""The health of a node: standing alarms, readiness, metrics, and the listener that serves them.

May import the parts of a node; only the node itself and its handlers import this package.
"""
