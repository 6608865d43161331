package main

import (
	"context"
	"log"

	"github.com/twmb/franz-go/pkg/kgo"
)

type franz struct{ groupOptions []kgo.Opt }

func (franz) module() string { return "github.com/twmb/franz-go" }

func (franz) producer(brokers []string, topic string) func([]string) {
	client := must(kgo.NewClient(kgo.SeedBrokers(brokers...)))
	answered := func(record *kgo.Record, err error) { sayAnswer(string(record.Value), err) }
	return func(values []string) {
		for _, value := range values {
			record := &kgo.Record{Topic: topic, Key: []byte(keyOf(value)), Value: []byte(value)}
			client.Produce(context.Background(), record, answered)
		}
		check(client.Flush(context.Background()))
	}
}

func (f franz) consume(ctx context.Context, brokers []string, topic, group string) {
	client := must(kgo.NewClient(append(
		f.groupOptions,
		kgo.SeedBrokers(brokers...), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic),
	)...))
	defer client.Close()
	for ctx.Err() == nil {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, partition int32, err error) { log.Print(partition, err) })
		fetches.EachRecord(func(one *kgo.Record) { sayRead(one.Partition, one.Offset, one.Value) })
	}
}
