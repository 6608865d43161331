"""The bytes of Kafka's protocol: requests, responses and batches of records. No I/O."""
