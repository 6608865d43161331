"""A support desk on real nodes, which runs through accidents and is checked against its own ledger.

- ``app`` is the application, and ``staff`` runs its jobs on the three nodes of ``regions``.
- ``console`` has the pages that its operator opens, among them the ``threads`` of some customers,
  which ``checkpoints`` stores as ``CrdtSaver`` does.
- ``accidents`` kills, suspends, replaces and restores nodes and thins links, beside admin tasks.
- ``bridges`` connects the nodes with a PostgreSQL ``database``, and ``copies`` reads both sides.
- ``ledger`` records every call with its outcome, and ``holdings`` reads what a node has at the end.
- ``checks`` compares the two, and ``findings`` says which errors and faults are expected.
- ``memory_trend`` looks for a leak in the one node that runs as ``watched_node``.
- ``run`` puts these together for ``command``, and ``deadlines`` limits each part of its closing.

Checks
------

A write that failed may have taken effect. So each acknowledged write must be there, a failed one
may be, and nothing else may.

Each check holds if:

- ``run``: every accident and the orderly end of the run succeeded, no node ended by itself, recall,
  budget, retention and the move were put to use, and the watched node unpacked a table for at least
  every fourth fact. At the end the console of each node shows the messages of each thread.
- ``errors``: each error is explained; no statement of the application fails, and no page of a
  thread lacks a message.
- ``claims``: no claim went to two handlers, and no home handed out a task that it had finished.
- ``due``: no handler began before its task was due, or before the pause of a retry was over.
- ``cancelled``: no home handed out a task after it had acknowledged its cancellation.
- ``recall``: each recall had hits, all of its own customer, also for a question by date; a question
  that no fact answers had none.
- ``prompts``: each prompt said the fact that its ticket had just added, or listed it as left out.
- ``audit``: the auditors saw each event, with its PIN masked, and never two copies in one page.
- ``kafka_audit``: Kafka's auditor saw each event, with its PIN masked, in the order of each key and
  writer, and no record twice in one poll. A poll joins several fetches, so it may have both copies
  of a repeated event.
- ``order``: billing booked the events of each key in the order of each replica, and each call
  before its result.
- ``billed_once``: no node accepted a transaction for an event whose booking it already had; two
  nodes that are cut off from each other may both accept one.
- ``erased_at_once``: after ``erase``, no read, recall, search, export or page of that node showed
  the customer.
- ``undone_at_once``: after ``undo``, no prompt had the author's writes.
- ``judged_once``: the model was asked once about each pair of facts, unless an accident came at
  that time or a ticket was handled twice.
- ``table``: the application's table has what was written, and the memory its rows of living
  customers.
- ``copy``: the follower's tables have the values, facts and events of the memory, and no others.
- ``erased_rows``: erased customers are in no row of the bridges' schema, while living ones are
  found there.
- ``verifications``: ``--verify`` mends what was tampered with and nothing else, and then says
  equal; a follower that begins with a new copy need not list it, nor a fact that was written again
  meanwhile. It may swap one copy of a repeated event for the other.
- ``removal``: after ``--remove`` the database has the schemas, relations, functions, triggers,
  publications and slots that it had before.
- ``tickets``: each node has each ticket as done, or the desk has seen it done and removed it.
- ``scheduled``: each key of a follow-up or report stands for one task, which was done, or cancelled
  on request.
- ``facts``: each node has each fact until it expires, after ten minutes.
- ``learning``: each acknowledged turn is kept until its deletion, and has given exactly one fact.
- ``verdicts``: at each node one fact per customer and topic holds, or they are in conflict; no
  verdict joins two topics or customers.
- ``per_user``: after the move, no node has a fact outside the space of its user.
- ``packing``: by its metrics, each node has tables on its shelf, and unpacked ones of at most twice
  its allowance. A small table is read before the sample, since the table that was used last always
  stays unpacked.
- ``events``: each node shows each event once, from its store or the archive, also if its client
  repeated it at another node.
- ``topic``: a new Kafka consumer gets from each node the events that it shows natively, once, and
  at the partitions and offsets at which the auditor got them.
- ``filing``: the worker of a shared group got each event, and no accident ended it.
- ``billing``: each event was booked or rejected, and no refused transaction is in the count.
- ``rejections``: each refund without an amount is in ``calls.rejected``, and no event went there
  before its third attempt.
- ``rows``: each node has the application's row of each living customer, and no other.
- ``counter``: each node has the agents' counts, and none of an undone author.
- ``budget``: what was spent is booked and within the budget; spent and available units add up, and
  none stays stranded after ``crdtmem budgets reclaim``.
- ``erasures``: erased customers are in no answer and no file of any node or of the archive, while
  living ones are found in the files.
- ``undone``: undone authors are in no prompt of any node.
- ``past``: the history of no node has a gap, although nodes were replaced and restored.
- ``health``: each node is ready, has no critical alarm, and has logged no error but the alarms
  ``member_dead`` and ``not_admitted`` of a node that is disturbed or starts for the first time.
- ``digests``: all nodes have the same context and digest, and read the first moments alike.
- ``memory``: the allocated memory of one node, which is never restarted, does not keep rising.

Memory is judged after a warm-up of 12 minutes and 15,000 writes. The watched node has the usual
bounds, which take hours to fill, so what its bounded tables and caches hold is subtracted. It
returns free pages to the system every two seconds. The rest of the run, at least ten minutes, is
cut into quarters, and 2 KB are subtracted for each record that crdtmem keeps for itself, such as
those of the audit log, since accidents add to them. Memory keeps rising if each quarter's median is
above the one before, by 4 MiB in all. A run also fails if the desk's keys grow by a fifth, or if
over 15 % of the resident memory is not allocated in the last quarter. Without glibc, all resident
memory counts as allocated. A shorter run says ``not judged``.

Shards
------

With ``--shards``, a split moves the desk to a new shard after 20 seconds. The command is killed
once, and repeated. The accidents then hit the new shard. Before each round another shard is killed,
whose node has the first version of the file; no job of the desk may notice that, and a listing must
name the shard. The check ``shards`` also requires that no two shards claim a tenant, that the
tenants which stay get no error and count each write once, and that no file of the first shard has a
customer at the end.

Kafka
-----

With ``--kafka``, the nodes listen for Kafka's clients, and a second auditor reads the topic
``desk.calls``. It is two unchanged consumers of aiokafka, from the extra ``bench``, in a group of
their own and with an API key. One stays in a region whose node is killed, replaced or restored, and
has to fail over by itself. The other moves to the next region every 25 seconds, where it shares the
partitions or stands by. No accident explains an error of either.

At the end a new consumer reads the whole topic in each region, also from the archive. The report
has the longest time in which the group got no record.

Bridges
-------

With ``--postgres``, an application keeps a table of customers with a ``json`` column, and changes
two rows a second. Two ``crdtmem bridge`` processes run at the nodes that are killed, replaced and
restored:

- The follower has ``--space desk``, and the role ``admin``, which shows erasures.
- The taker has the role ``write``, and ``--take desk_customers --as values --about customer
  --space desk/customers --durability majority``.

After every second accident both bridges are killed, and each starts at the node of the other. After
the remaining accidents the run tampers with three rows, in ways that the bridges do not notice: one
of the application's table by ``ALTER TABLE``, and two in the follower's tables. ``--verify`` then
has to mend them while the desk works. It also runs whenever the follower's node has lost its disk,
and may then remove from PostgreSQL the writes that were lost with it. A bridge that ends by itself
fails the run, unless it was starting at a disturbed node.

A customer is erased only once the memory has the latest change of the row. The row then stays in
the table until two more customers are erased, so verifications meet it. At the end the desk
compares both sides by its own queries, tampers and verifies once more, compares again, removes the
bridges, and drops its table.
"""
