"""The console: pages for people, with a module and some templates for each topic.

``docs/console.md`` is the guide, and lists how much data each page reads.
"""
