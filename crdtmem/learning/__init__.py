"""Learns facts from conversations in the background, by the public API alone.

``turns`` stores a turn together with the task to learn from it. ``learner`` works on these tasks:
it asks an ``Extractor``, and stores the answer as facts and verdicts. ``own_turns`` lets the
process that stores a turn learn it without requests about the task, and ``feed_lease`` chooses the
learner that follows the changes.

``model_extractor`` asks a language model for the facts in a user's turn, and ``model_judge`` how
two facts relate. Both get a JSON object from ``models.chat_model``, which calls a service or a
function.
"""
