package main

import (
	"context"
	"dledger/harness"
	"fmt"
	"io"
	"os"
	"strconv"
	"time"

	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
)

// leaderKilled: nothing that was acknowledged is lost, and the consumer sees all of it.
func leaderKilled(s *setting) (string, error) {
	seen := harness.NewCollection()
	if err := s.consume(consumer.MessageSelector{}, collecting(seen)); err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	return harness.SendWhileTheLeaderDies(func(body string) error {
		result, err := p.SendSync(context.Background(), s.message(body))
		if err == nil && result.Status != primitive.SendOK {
			err = fmt.Errorf("status %d", result.Status)
		}
		return err
	}, seen)
}

// standstill tells of every send and every message, until the runner closes our standard input.
func standstill(s *setting) (string, error) {
	handle := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			began, err := strconv.ParseInt(string(message.Body), 10, 64)
			if err != nil {
				return consumer.ConsumeSuccess, nil
			}
			tell("consumed", began, message.Queue.BrokerName)
		}
		return consumer.ConsumeSuccess, nil
	}
	if err := s.consume(consumer.MessageSelector{}, handle); err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	over := make(chan struct{})
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		close(over)
	}()
	for {
		select {
		case <-over:
			return "measured", nil
		case <-time.After(harness.Pause):
		}
		began := time.Now().UnixMilli()
		result, err := p.SendSync(context.Background(), s.message(strconv.FormatInt(began, 10)))
		if err != nil {
			tell("failed", began, "")
		} else {
			tell("sent", began, result.MessageQueue.BrokerName)
		}
	}
}

func tell(kind string, began int64, broker string) {
	harness.Output(map[string]any{
		"event": kind, "began": began, "ended": time.Now().UnixMilli(), "broker": broker,
	})
}

// recovery consumes until standard input ends, as interop/sites/recovery.py describes.
func recovery(s *setting) (string, error) {
	models := map[string]consumer.MessageModel{"push": consumer.Clustering, "all": consumer.BroadCasting}
	for kind, model := range models {
		handle := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			if harness.Handle(kind, string(messages[0].Body), messages[0].QueueOffset) {
				return consumer.ConsumeSuccess, nil
			}
			return consumer.ConsumeRetryLater, nil
		}
		err := s.consumeFrom(s.topic+"-"+kind, s.topic, consumer.MessageSelector{}, handle,
			consumer.WithConsumerModel(model), consumer.WithInstance(kind))
		if err != nil {
			return "", err
		}
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	result, err := p.SendSync(context.Background(), s.message("own"))
	if err != nil {
		return "", err
	}
	harness.Output(map[string]any{"event": "sent", "name": "own", "offset": result.QueueOffset})
	_, err = io.Copy(io.Discard, os.Stdin)
	return "ended", err
}
