package main

import (
	"context"
	"errors"
	"log"
	"time"

	"github.com/IBM/sarama"
)

type ibm struct{ version sarama.KafkaVersion }

func (ibm) module() string { return "github.com/IBM/sarama" }

func (s ibm) config() *sarama.Config {
	sarama.Logger = log.Default()
	config := sarama.NewConfig()
	config.Version = s.version
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	// A SyncProducer does not start without it.
	config.Producer.Return.Successes = true
	return config
}

func (s ibm) producer(brokers []string, topic string) func([]string) {
	producer := must(sarama.NewSyncProducer(brokers, s.config()))
	return func(values []string) {
		var messages []*sarama.ProducerMessage
		for _, value := range values {
			messages = append(messages, &sarama.ProducerMessage{
				Topic: topic, Key: sarama.StringEncoder(keyOf(value)), Value: sarama.StringEncoder(value),
			})
		}
		var failures sarama.ProducerErrors
		if err := producer.SendMessages(messages); !errors.As(err, &failures) {
			check(err)
		}
		failed := map[*sarama.ProducerMessage]error{}
		for _, one := range failures {
			failed[one.Msg] = one.Err
		}
		for at, message := range messages {
			sayAnswer(values[at], failed[message])
		}
	}
}

func (ibm) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (ibm) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (ibm) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		sayRead(message.Partition, message.Offset, message.Value)
		session.MarkMessage(message, "")
	}
	return nil
}

func (s ibm) consume(ctx context.Context, brokers []string, topic, group string) {
	member := must(sarama.NewConsumerGroup(brokers, group, s.config()))
	// Consume returns at each rebalance, and when the coordinator is away.
	for ctx.Err() == nil {
		if err := member.Consume(ctx, []string{topic}, s); err != nil {
			log.Print(err)
			time.Sleep(time.Second)
		}
	}
	check(member.Close())
}

// awaited returns the wanted answer, or the last one of a minute. ClusterAdmin asks any broker,
// and a stand-in learns of a change only by replication.
func awaited(ask func() string, wanted string) string {
	answer := ask()
	for end := time.Now().Add(time.Minute); answer != wanted && time.Now().Before(end); {
		time.Sleep(50 * time.Millisecond)
		answer = ask()
	}
	return answer
}

// administer says what ClusterAdmin shows while it changes a topic and a group. Both exist, and
// partition 0 has records, of which it deletes all but the last.
func (s ibm) administer(brokers []string, topic, group string) {
	client := must(sarama.NewClient(brokers, s.config()))
	admin := must(sarama.NewClusterAdminFromClient(client))
	seen := fields{}

	_, controller, err := admin.DescribeCluster()
	check(err)
	for _, folder := range must(admin.DescribeLogDirs([]int32{controller}))[controller] {
		for _, one := range folder.Topics {
			if one.Topic == topic {
				seen["bytes"] = one.Partitions[0].Size
			}
		}
	}
	end := must(client.GetOffset(topic, 0, sarama.OffsetNewest))
	check(admin.DeleteRecords(topic, map[int32]int64{0: end - 1}))
	seen["start"] = must(client.GetOffset(topic, 0, sarama.OffsetOldest))

	_, seen["group listed"] = must(admin.ListConsumerGroups())[group]
	seen["state"] = must(admin.DescribeConsumerGroups([]string{group}))[0].State
	seen["commit"] = must(admin.ListConsumerGroupOffsets(group, nil)).GetBlock(topic, 0).Offset
	check(admin.DeleteConsumerGroup(group))
	_, seen["deleted group listed"] = must(admin.ListConsumerGroups())[group]

	made, hour, day := topic+"-made", "3600000", "86400000"
	listed := func() string {
		if value := must(admin.ListTopics())[made].ConfigEntries["retention.ms"]; value != nil {
			return *value
		}
		return "not listed"
	}
	described := func() string {
		entries, err := admin.DescribeConfig(sarama.ConfigResource{
			Type: sarama.TopicResource, Name: made, ConfigNames: []string{"retention.ms"},
		})
		if err != nil {
			return err.Error()
		}
		return entries[0].Value
	}
	settings := map[string]*string{"retention.ms": &hour}
	detail := sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1, ConfigEntries: settings}
	check(admin.CreateTopic(made, &detail, false))
	seen["partitions"] = len(must(admin.DescribeTopics([]string{made}))[0].Partitions)
	retentions := []string{awaited(listed, hour)}
	// The request may go to a stand-in that the new topic has not reached yet.
	awaited(func() string {
		err := admin.AlterConfig(sarama.TopicResource, made, map[string]*string{"retention.ms": &day}, false)
		if err != nil {
			return err.Error()
		}
		return "altered"
	}, "altered")
	retentions = append(retentions, awaited(described, day))
	removal := map[string]sarama.IncrementalAlterConfigsEntry{
		"retention.ms": {Operation: sarama.IncrementalAlterConfigsOperationDelete},
	}
	check(admin.IncrementalAlterConfig(sarama.TopicResource, made, removal, false))
	seen["retentions"] = append(retentions, awaited(described, "-1"))
	// The controller deletes only the settings that it has seen; a concurrent change keeps the topic.
	awaited(func() string {
		asked := sarama.DescribeConfigsRequest{Version: 1, Resources: []*sarama.ConfigResource{
			{Type: sarama.TopicResource, Name: made, ConfigNames: []string{"retention.ms"}},
		}}
		return must(must(admin.Controller()).DescribeConfigs(&asked)).Resources[0].Configs[0].Value
	}, "-1")
	check(admin.DeleteTopic(made))
	say("seen", fields{"seen": seen})
}
