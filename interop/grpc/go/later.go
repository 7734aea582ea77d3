package main

import (
	"bufio"
	"context"
	"dledger/harness"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
)

const (
	lateMax   = 3 * time.Second
	checkTime = 150 * time.Second
)

// fifo: in each message group strictly in order, although one message fails at first.
func fifo(s *setting) (string, error) {
	const groups, each, failing = 4, 15, 5
	var lock sync.Mutex
	seen := harness.NewCollection()
	order := map[string][]string{}
	err := s.push(func(message *rmq.MessageView) rmq.ConsumerResult {
		lock.Lock()
		defer lock.Unlock()
		body := string(message.GetBody())
		if seen.Add(body) == 1 && body == fmt.Sprint("g0/", failing) {
			return rmq.FAILURE
		}
		group, _, _ := strings.Cut(body, "/")
		order[group] = append(order[group], body)
		return rmq.SUCCESS
	})
	if err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	if err := s.settle(p, seen); err != nil {
		return "", err
	}
	wanted := map[string][]string{}
	for at := range each {
		for number := range groups {
			group := fmt.Sprint("g", number)
			message := s.message(fmt.Sprint(group, "/", at))
			message.SetMessageGroup(group)
			if _, err := p.Send(context.Background(), message); err != nil {
				return "", err
			}
			wanted[group] = append(wanted[group], string(message.Body))
		}
	}
	err = harness.Await("all", harness.WaitTime, func() bool {
		lock.Lock()
		defer lock.Unlock()
		for group := range wanted {
			if len(order[group]) < each {
				return false
			}
		}
		return true
	})
	lock.Lock()
	defer lock.Unlock()
	for group := range wanted {
		if fmt.Sprint(order[group]) != fmt.Sprint(wanted[group]) {
			return "", fmt.Errorf("%v: %v", err, order[group])
		}
	}
	return fmt.Sprintf("%d groups of %d in order, one message the second time", groups, each), err
}

func delay(s *setting) (string, error) {
	c, err := s.simple(rmq.SUB_ALL)
	if err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	due := time.Now().Add(7 * time.Second)
	message := s.message("later")
	message.SetDelayTimestamp(due)
	if _, err := p.Send(context.Background(), message); err != nil {
		return "", err
	}
	seen := harness.NewCollection()
	if err := collect(c, seen, "the delayed message", func() bool { return seen.Has("later") }); err != nil {
		return "", err
	}
	if behind := time.Since(due); behind < -time.Millisecond || behind > lateMax {
		return "", fmt.Errorf("%v from its time", behind)
	}
	return fmt.Sprintf("%d ms after its time", time.Since(due).Milliseconds()), nil
}

// recall: of two delayed messages one is taken back, and only the other comes.
func recall(s *setting) (string, error) {
	c, err := s.simple(rmq.SUB_ALL)
	if err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	due := time.Now().Add(8 * time.Second)
	for _, body := range []string{"recalled", "kept"} {
		message := s.message(body)
		message.SetDelayTimestamp(due)
		receipts, err := p.Send(context.Background(), message)
		if err != nil {
			return "", err
		}
		if body == "kept" {
			continue
		}
		id, err := p.Recall(context.Background(), s.topic, receipts[0].RecallHandle)
		if err != nil {
			return "", err
		}
		if id != receipts[0].MessageID {
			return "", fmt.Errorf("recalled %s, not %s", id, receipts[0].MessageID)
		}
	}
	return exactly(c, "kept")
}

// transaction: decided at once, or by the checker when the broker asks.
func transaction(s *setting) (string, error) {
	c, err := s.simple(rmq.SUB_ALL)
	if err != nil {
		return "", err
	}
	checks := harness.NewCollection()
	p, err := s.producer(rmq.WithTransactionChecker(&rmq.TransactionChecker{
		Check: func(message *rmq.MessageView) rmq.TransactionResolution {
			checks.Add(string(message.GetBody()))
			if strings.HasSuffix(string(message.GetBody()), "commit") {
				return rmq.COMMIT
			}
			return rmq.ROLLBACK
		},
	}))
	if err != nil {
		return "", err
	}
	for _, body := range []string{"rollback", "unknown-rollback", "unknown-commit", "commit"} {
		open := p.BeginTransaction()
		if _, err := p.SendWithTransaction(context.Background(), s.message(body), open); err != nil {
			return "", err
		}
		switch body {
		case "commit":
			err = open.Commit()
		case "rollback":
			err = open.RollBack()
		}
		if err != nil {
			return "", err
		}
	}
	seen := harness.NewCollection()
	if err := collect(c, seen, "the committed one", func() bool { return seen.Has("commit") }); err != nil {
		return "", err
	}
	if err := harness.Await("both are checked", checkTime, func() bool {
		return checks.Has("unknown-commit", "unknown-rollback")
	}); err != nil {
		return "", err
	}
	if err := collect(c, seen, "the checked one", func() bool { return seen.Has("unknown-commit") }); err != nil {
		return "", err
	}
	more, err := receive(c)
	if err == nil && len(more) > 0 {
		err = fmt.Errorf("%s came too", more[0].GetBody())
	}
	if err == nil {
		err = seen.Exactly("commit", "unknown-commit")
	}
	return "committed, rolled back, and both after a check-back", err
}

// retryDLQ: tried again, and given up after the group's three tries. The runner looks for the dead letter,
// while the consumer lives: a message is given up when the broker would give it out once more.
func retryDLQ(s *setting) (string, error) {
	seen := harness.NewCollection()
	err := s.push(func(message *rmq.MessageView) rmq.ConsumerResult {
		body := string(message.GetBody())
		seen.Add(fmt.Sprint(body, message.GetDeliveryAttempt()))
		seen.Add(body)
		if body == "never" || body == "second" && message.GetDeliveryAttempt() == 1 {
			return rmq.FAILURE
		}
		return rmq.SUCCESS
	})
	if err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	if err := s.settle(p, seen); err != nil {
		return "", err
	}
	for _, body := range []string{"never", "second"} {
		if _, err := p.Send(context.Background(), s.message(body)); err != nil {
			return "", err
		}
	}
	err = harness.Await("the second and the third try", harness.WaitTime, func() bool { return seen.Has("second2", "never3") })
	if err != nil {
		return "", fmt.Errorf("%w; seen: %s", err, seen)
	}
	harness.Output(map[string]any{"event": "dead-letters", "group": s.group})
	letters, err := bufio.NewReader(os.Stdin).ReadString('\n')
	if err == nil && letters != "never\n" {
		err = fmt.Errorf("dead letters: %q", letters)
	}
	return "retried, and a dead letter after 3 tries", err
}

// leaderKilled: nothing that was acknowledged is lost, and the consumer sees all of it.
func leaderKilled(s *setting) (string, error) {
	seen := harness.NewCollection()
	err := s.push(func(message *rmq.MessageView) rmq.ConsumerResult {
		seen.Add(string(message.GetBody()))
		return rmq.SUCCESS
	})
	if err != nil {
		return "", err
	}
	p, err := s.producer()
	if err != nil {
		return "", err
	}
	if err := s.settle(p, seen); err != nil {
		return "", err
	}
	return harness.SendWhileTheLeaderDies(func(body string) error {
		_, err := p.Send(context.Background(), s.message(body))
		return err
	}, seen)
}

// recovery consumes until standard input ends, as interop/sites/recovery.py describes.
func recovery(s *setting) (string, error) {
	err := s.push(func(message *rmq.MessageView) rmq.ConsumerResult {
		if harness.Handle("push", string(message.GetBody()), message.GetOffset()) {
			return rmq.SUCCESS
		}
		return rmq.FAILURE
	})
	if err == nil {
		_, err = io.Copy(io.Discard, os.Stdin)
	}
	return "ended", err
}
