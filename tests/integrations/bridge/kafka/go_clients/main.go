// Runs franz-go or Sarama with default settings. ../default_clients.py describes the protocol.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"log"
	"os"
	"runtime/debug"
	"strings"
	"sync"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
)

type client interface {
	module() string
	// producer returns a function that sends values, and returns once each has an answer.
	producer(brokers []string, topic string) func(values []string)
	consume(ctx context.Context, brokers []string, topic, group string)
}

type fields map[string]any

var output sync.Mutex

func say(name string, said fields) {
	said["name"] = name
	output.Lock()
	defer output.Unlock()
	check(json.NewEncoder(os.Stdout).Encode(said))
}

func sayAnswer(value string, err error) {
	if err != nil {
		say("failed", fields{"value": value, "error": err.Error()})
	} else {
		say("stored", fields{"value": value})
	}
}

func sayRead(partition int32, offset int64, value []byte) {
	say("read", fields{"partition": partition, "offset": offset, "value": string(value)})
}

func keyOf(value string) string {
	key, _, _ := strings.Cut(value, ".")
	return key
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func main() {
	clients := map[string]client{
		"franz-go":       franz{},
		"franz-go-range": franz{[]kgo.Opt{kgo.Balancers(kgo.RangeBalancer())}},
		"sarama":         ibm{sarama.NewConfig().Version},
		"sarama-newest":  ibm{sarama.MaxVersion},
	}
	chosen, role := clients[os.Args[1]], os.Args[2]
	brokers, topic := strings.Split(os.Args[3], ","), os.Args[4]
	build, _ := debug.ReadBuildInfo()
	for _, module := range build.Deps {
		if module.Path == chosen.module() {
			say("version", fields{"version": strings.TrimPrefix(module.Version, "v")})
		}
	}
	switch role {
	case "produce":
		send, lines := chosen.producer(brokers, topic), bufio.NewScanner(os.Stdin)
		lines.Buffer(nil, 1<<24)
		for lines.Scan() {
			send(strings.Fields(lines.Text()))
		}
		check(lines.Err())
	case "consume":
		ctx, stop := context.WithCancel(context.Background())
		go func() {
			must(io.Copy(io.Discard, os.Stdin))
			stop()
		}()
		chosen.consume(ctx, brokers, topic, os.Args[5])
	case "administer":
		chosen.(ibm).administer(brokers, topic, os.Args[5])
	default:
		log.Panicf("no role is called %s", role)
	}
}
