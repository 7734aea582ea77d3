package main

import (
	"context"
	"dledger/harness"
	"fmt"
	"os"
	"strings"
	"sync/atomic"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

var instances atomic.Int64

// A setting is what a case works with: names of its own, and clients that are shut down after it.
type setting struct {
	nameserver string
	topic      string
	group      string
	harness.Endings
}

func newSetting(nameserver, prefix, name string) *setting {
	topic := prefix + "-" + name
	return &setting{nameserver: nameserver, topic: topic, group: topic + "-group"}
}

// producerOptions are the client's defaults, but for names that must differ.
func (s *setting) producerOptions() []producer.Option {
	return []producer.Option{
		producer.WithGroupName(s.group + "-producer"),
		producer.WithInstanceName(instance()),
		producer.WithNameServer(strings.Split(s.nameserver, ";")),
		producer.WithCredentials(credentials()),
	}
}

// credentials are empty, which this client takes for none, unless the environment names a user.
func credentials() primitive.Credentials {
	return primitive.Credentials{AccessKey: os.Getenv("ACCESS_KEY"), SecretKey: os.Getenv("SECRET_KEY")}
}

func (s *setting) producer(more ...producer.Option) (rocketmq.Producer, error) {
	p, err := rocketmq.NewProducer(append(s.producerOptions(), more...)...)
	if err != nil {
		return nil, err
	}
	if err := p.Start(); err != nil {
		return nil, err
	}
	s.Endings.Add(p.Shutdown)
	return p, nil
}

type handler func(context.Context, ...*primitive.MessageExt) (consumer.ConsumeResult, error)

// consume starts a consumer of this case's group, from the earliest message.
func (s *setting) consume(selector consumer.MessageSelector, handle handler, more ...consumer.Option) error {
	return s.consumeFrom(s.group, s.topic, selector, handle, more...)
}

func (s *setting) consumeFrom(
	group, topic string, selector consumer.MessageSelector, handle handler, more ...consumer.Option,
) error {
	options := append([]consumer.Option{
		consumer.WithGroupName(group),
		consumer.WithInstance(instance()),
		consumer.WithNameServer(strings.Split(s.nameserver, ";")),
		consumer.WithCredentials(credentials()),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
	}, more...)
	c, err := rocketmq.NewPushConsumer(options...)
	if err != nil {
		return err
	}
	if err := c.Subscribe(topic, selector, handle); err != nil {
		return err
	}
	if err := c.Start(); err != nil {
		return err
	}
	s.Endings.Add(c.Shutdown)
	return nil
}

func (s *setting) awaitTopic(topic string) error {
	resolver := primitive.NewPassthroughResolver([]string{s.nameserver})
	a, err := admin.NewAdmin(admin.WithResolver(resolver))
	if err != nil {
		return err
	}
	s.Endings.Add(a.Close)
	return harness.Await(topic, harness.WaitTime, func() bool {
		queues, err := a.FetchPublishMessageQueues(context.Background(), topic)
		return err == nil && len(queues) > 0
	})
}

func (s *setting) message(body string) *primitive.Message {
	return primitive.NewMessage(s.topic, []byte(body))
}

// Clients of one process with the same instance name would share one id.
func instance() string {
	return fmt.Sprintf("%d-%d", os.Getpid(), instances.Add(1))
}

// collecting returns a handler that counts bodies.
func collecting(seen *harness.Collection) handler {
	return func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			seen.Add(string(message.Body))
		}
		return consumer.ConsumeSuccess, nil
	}
}
