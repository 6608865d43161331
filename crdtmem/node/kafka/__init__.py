"""Serves Kafka's protocol at a node: topics are streams. ``docs/kafka-clients.md`` is the manual.

An offset follows from the sequence of an event's dot, so it is the same in every region, and a
group goes on elsewhere without translation. A partition is one of ``STRIPES`` parts of the events
that one replica, the *writer*, and its successors have published. Nothing is stored for Kafka alone
but a header in each event, some attributes of each topic, and a few registers in the system space.

- Pure: ``wire`` (bytes), ``names``, ``events``, ``lines``, ``placement``, ``positions``,
  ``coordinator``, ``assignments``.
- Over the memory: ``directory`` (the other nodes), ``writer_log`` (reads), ``caller`` (rights).
- Requests: ``topics``, ``configs``, ``produce``, ``fetch``, ``stored``, ``commits``, ``groups``;
  ``shards`` passes them on.
- Sockets: ``connection`` and ``face``.

Limits:

- A request over ``limits.frame_bytes`` or 20,000 items, or over 16 KiB before SASL, closes the
  connection.
- A decompressed batch over 64 MiB, 500,000 records or a million headers gets ``MESSAGE_TOO_LARGE``,
  as does a record over ``limits.value_bytes``.
- One transaction holds ``limits.batch_deltas`` records, a quarter of ``limits.batch_bytes``, and
  250,000 maps and lists. A larger batch is committed in parts.
- Two large batches run at once, one per API key, and others wait in turn. A batch is large if it
  has more records than a transaction, decompresses to over 256 KiB and eight times its size, or
  does not fit in ``admission.in_flight_bytes``.
- Eight fetches read at once, seven per API key, and others wait in turn. A fetch returns up to 8
  MiB. A node reads ahead at most eight pages of about 1 MiB, and keeps them for two seconds.
- An API key's ``--rate-bytes`` counts decompressed bytes, even of a refused batch, and up to 64 MiB
  for a corrupt one. Above the rate, a batch waits for up to half its timeout, or gets the retriable
  ``NOT_LEADER_OR_FOLLOWER``.
- An API key's ``--rate`` counts one more request for every 200 topics or partitions, and for each
  topic after the first that a request changes or commits in.
- A listing has at most 10,000 topics or groups. The rest are accessible by name.
- A group may have 1,000 members (``GROUP_MAX_SIZE_REACHED``) and a name of 255 bytes
  (``INVALID_GROUP_ID``). At most 10,000 groups may have members (``COORDINATOR_NOT_AVAILABLE``).
- One API key may use all of ``kafka.connections``. If keys are required, an eighth more are allowed
  for clients that have yet to authenticate. Beyond the limit, a new connection is closed. If
  another key has at least two more connections, that key loses one instead, preferably an idle one.

Rare cases:

- A search by timestamp starts 20,000 offsets before the first event written at that time, so it
  misses earlier records that were dated into the future.
- After a restart, the first request for a partition's end offset scans backwards through its
  writer's events, and through all of them if the partition is empty.
- A partition's start can move too far if a ``stream.cut`` is refused, meets a full quota, or cannot
  find each partition's last record within half its timeout.
- ``DescribeLogDirs`` estimates sizes from each node's first 100 events.
- When a new writer's partitions appear, groups rebalance, and waiting consumers get
  ``NOT_LEADER_OR_FOLLOWER`` to make them refresh their metadata. That repeats after 10 and 40
  seconds; a group that still lacks the partitions rebalances again 10 seconds later.
- If a group's position is beyond the end of a partition on some node, that node reports the end
  instead.
- ``orders`` and ``kafka.orders`` name the same stream, so only the name that created it is
  accepted; both work if an agent created it.
- To stop stateful stream applications, a cluster with several writers hides and refuses topics
  named ``…-changelog``, ``…-repartition`` or ``changelog__…`` that are compacted or set
  ``retention.ms``. Such a topic is also refused if it requests another partition count than all
  topics have.
- With residency, a key that covers only resident tenants must bootstrap from their shard. It uses
  only the shards allowed to store that key, and the first of them coordinates its groups, whose
  members are visible only to keys with the same spaces. For other keys, shard 0 sees topic names
  but does not store them.
- Sarama's ``ClusterAdmin`` may query another region, which shows a topic that a producer has
  created only after replication.
- An admin request waits for the other nodes at most half of its own timeout, but may always wait
  half a second. The limit applies to each shard that the request changes. A node that is reached
  only through a relay acknowledges late, so the wait for it can take the full five seconds.
- An agent reads a JSON record as text if it has over 250,000 maps and lists, or if the parsed value
  plus its original formatting exceeds ``limits.value_bytes``.
- With the ``range`` assignor, the node spreads each group member's partitions over the writers, so
  that an idle writer leaves no member idle.
- If a ``stream.cut`` has moved a partition's start too far, a consumer gets ``OFFSET_OUT_OF_RANGE``
  although it missed nothing.
- When a second writer appears, a running Quix Streams reports ``Unknown partition`` or ``Policy
  violation``.
- In a cluster with several writers, compacted topics other than changelogs stay readable, but only
  the first writer accepts their records.
- A running client cannot fail over to a new region until its next metadata refresh, typically
  within five minutes.
- Offsets are stored only by topic and group name, so keys with different rights overwrite each
  other's offsets if they use one group name on the same topic.
- If any shard restricts its clients' regions with ``open_to``, each node needs a stand-in listener
  for the regions of all shards, because the listener identifies a client's region. The node logs
  missing listeners.
- Once a Kafka client has used a stream, erasure never lowers a partition's end, and its start
  normally moves only past records removed by retention, ``stream.cut`` or ``DeleteRecords``.
- A record without a ``crdtmem-kind`` header is checked only by the stream rule for all kinds
  (``*``).
"""
