"""The model of the whole product, and what it requires. ``docs/contributing.md`` has its commands.

Each text has a word that occurs nowhere else, so these checks find it wherever the product has
copied it:

- After every step: each entry with a text about a person is marked with that person.
- After every answer: it has no erased text.
- After the erasure of a fact that words have found: no export has a verdict on it, or a fact that
  cites it. The receipt is valid, and neither the part nor the answer of one shard is.
- After an erasure that is ``complete``: no file of any node, slice of the archive, file of
  PostgreSQL's tables or row of ``pg_stats`` has an erased text.
- After work writes back what an earlier step has read: the write is refused if its person was
  erased in between, and stored if the data was only deleted or undone.
- After every prompt: it has no text that was undone, and each hit is in it or is listed with a
  reason.
- After a prompt with room for all: each fact that no verdict replaces or repeats has a line and is
  not called outdated, whether later texts change it or add to it.
- After the deletion of a replacement: the older fact is still replaced.
- After any wording and verdicts of a guest: the facts of a trusted author stay in the prompt.
- After a conversation's prompt: all regions give the same text, and with room for all it has every
  fact that holds.
- After a guest has marked more facts than fit: a trusted fact keeps its mark and its line, and the
  prompt counts and lists the marked facts that it lacks.

Packed tables and facts per user
--------------------------------

The model knows neither, since neither may change an answer.

- One node packs its tables after every commit, and one has an allowance of 20 KB. Before 15 % of
  all calls, a drawn node packs all tables that it can.
- Rules turn the policy ``facts_per_user`` on and off, so a space may have facts in both places.
  Every second run begins with it.
- After ``move_facts``, all facts and their histories are equal in every field to those before, and
  each node holds each fact in its user's space only.
- After a fact is added to ``spread_facts``: every door finds it with the user's other facts, in
  the space or the group, and the calls across users find the facts of all groups.

What stays
----------

- After the first sentence of a corrected fact is added again: the correction stays, and the
  sentence is one fact, however often it is added.
- After a fact is deleted while a node that is away edits it: the fact has its tags and metadata,
  and a filter on a tag keeps it out of a prompt.
- After a guest has filled a trusted fact with verdicts: the trusted author can replace that fact.
- After two regions have edited a record apart: it has both edits, and their clash is listed until
  its field is written.
- After a guest writes or deletes a trusted value: the value is read.

The past
--------

- After a node was away during an erasure, was restored, or has started on an empty disk: it reads
  every earlier moment as the model of that time has it, and no node refuses an undo.

Shards
------

One slow test plays the rules on one of several shards, then gives all its spaces to a new shard by
a split, and plays the rules again there against the same model. Calls that need all shards, such as
``erase``, then go only through the doors that reach them all. In one region, HTTP and the console
ask a node of another shard, which forwards every request.

A second test *spreads* the model's spaces, and so its persons, over three shards. Each door opens
at the nodes of all shards in turn, and a split, a dead shard and a restored one lie between the
rounds. It leaves out the rules that know the nodes of a space, such as those of tasks and budgets.

Tasks and groups
----------------

A claim asks for the kinds of all tasks of its space, also of those that must not be handed out.
Each consumer of a shared group has a connection of its own to a drawn node. It commits alone, in a
transaction, or not at all, and then leaves or dies. A dead consumer stays in its group through
later erasures, undos and restores.

- After every claim: its task was waiting and due, and no due task of the same home has a higher
  priority.
- After every change of a task: ``list`` and ``counts`` equal the model.
- After a task has ended: it expires as the policy ``tasks_hours`` says. On the node that packs
  after every commit it lies on the shelf, through all erasures, undos and restores.
- After a failure of a task: the pause doubles up to its limit, and a failure that is reported twice
  revives no task.
- After an ``add`` with a key, at each node: there is one task.
- After a claim with an API key: the worker has its given name, and another key finishes the task
  only under the policy ``task_handover``.
- After a claim by the MCP server of a user: its task is about that user or about nobody.
- After every ``take``: each event is uncommitted, and the next one of its key.
- After consumers have joined: each bucket has one holder, and together they get each uncommitted
  event once.
- After a consumer is replaced: its transaction is refused, and writes nothing.
- After a consumer's lease has ended: another consumer gets all events that it had taken.
- After the last attempt at an event: its copy in ``events.rejected`` has its person, and the next
  event of its key comes only then.
- After a publication at two nodes with one operation id: each node shows it once, and so does a
  group that moves between them.

Kafka
-----

The door produces a publication as a record, with JSON in an odd spelling, and answers a read of a
whole stream by fetching all partitions. It asks for leaders and coordinators as a client does, also
across shards. While a node is away, every second request goes to that region's stand-in. Groups
commit without members; real clients and rebalances are the support desk's.

- After every fetch: offsets rise, a partition ends after its last record, and each record equals
  the one that any node has ever given for that dot, in partition, bytes, headers and time.
- After a batch is sent twice, through any nodes: each record is stored once, in the named bucket,
  and consumers get the producer's bytes, or the masked value.
- After a commit of offsets or of a native consumer, an erasure, an undo, a restart, a restore: a
  fetch from the group's offsets gives exactly what it has not committed, at any node.
- After a commit of offsets: a native consumer of the group skips no event, and repeats none once
  all are committed.
- After a publication at two nodes with one operation id: all nodes give the same copy.

Bridges
-------

Takers write the rows of tables into the step's space as values, facts and events, so other rules
change, undo and erase them. Some rows are unfit, or break a rule of the stream. With ``--postgres``
the tables are on a real server; without it they are Python lists. With a server, a follower writes
the whole memory into it. Each bridge goes on at the node that a step draws.

- After an unfit row: it is in the stream ``rejected``, with its person and without its text, and is
  taken once it is corrected.
- After an erasure, an undo or a restore: a taker's verification writes nothing, and lists exactly
  the rows that differ between the table and the model; the follower's rows equal the model.
- After a change of the follower's rows: a verification mends as many rows as were changed, and the
  next one finds no difference.
- After every run: ``remove`` leaves no schema of the bridges.

One rule syncs the session of a coding agent: a new machine gets each line that was not erased, and
no other.

Limits and new rules
--------------------

Steps run one after another, so the model finds no races. It does not cover framework adapters or
the Kafka and Redis bridges, and compares only the field names of operator reports. After an undo or
erasure, it does not check the text of affected files, or whether a retried task still exists.

To cover a new method, add a ``@rule`` function to ``tests/product_model/rules/`` that makes the
call and updates the model. A new route, command or tool also needs a translation in
``tests/product_model/doors/``.
"""
