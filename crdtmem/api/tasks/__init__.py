"""Task queues of a space: see ``space.tasks``.

``tasks`` has the queue's methods, ``requests`` asks a task's home for a decision, and ``worker``
is the loop behind ``Tasks.work``.
"""
