// Package harness is what the programs on official clients for Go share: their output, waiting, and Main.
package harness

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"
)

const (
	// WaitTime is how long anything may take that should happen soon.
	WaitTime = 60 * time.Second
	// Pause lies between the sends of a case that goes on for long.
	Pause = 10 * time.Millisecond
	// Probe is what a push consumer gets before its case begins: a new group may start at the newest message.
	Probe = "probe"

	killCount = 600
	killAt    = 200
	killLimit = 120 * time.Second
)

var (
	outputLock sync.Mutex
	errAbsent  = errors.New("not in this client")
)

// Absent says that the client has no such thing.
func Absent(why string) error {
	return fmt.Errorf("%w: %s", errAbsent, why)
}

// Main runs the cases that the command line names, so many at a time. A case says what it saw.
func Main[S interface{ Close() }](
	cases map[string]func(S) (string, error), newSetting func(address, prefix, name string) S, concurrent int,
) {
	if len(os.Args) < 4 {
		fmt.Fprintln(os.Stderr, "usage: interop ADDRESS PREFIX CASE...")
		os.Exit(2)
	}
	places := make(chan struct{}, concurrent)
	var running sync.WaitGroup
	for _, name := range os.Args[3:] {
		running.Add(1)
		go func(name string) {
			defer running.Done()
			places <- struct{}{}
			defer func() { <-places }()
			setting := newSetting(os.Args[1], os.Args[2], name)
			defer setting.Close()
			run(name, setting, cases[name])
		}(name)
	}
	running.Wait()
}

func run[S any](name string, setting S, wanted func(S) (string, error)) {
	detail, err := "", Absent("the program has no such case")
	if wanted != nil {
		detail, err = wanted(setting)
	}
	verdict := "yes"
	if errors.Is(err, errAbsent) {
		verdict, detail = "absent", strings.TrimPrefix(err.Error(), errAbsent.Error()+": ")
	} else if err != nil {
		verdict, detail = "no", err.Error()
	}
	Output(map[string]any{"case": name, "verdict": verdict, "detail": detail})
}

// Output prints one line of JSON, whole.
func Output(record map[string]any) {
	line, err := json.Marshal(record)
	if err != nil {
		panic(err)
	}
	outputLock.Lock()
	defer outputLock.Unlock()
	fmt.Println(string(line))
}

// Await waits for a condition.
func Await(what string, limit time.Duration, condition func() bool) error {
	deadline := time.Now().Add(limit)
	for !condition() {
		if time.Now().After(deadline) {
			return fmt.Errorf("not within %v: %s", limit, what)
		}
		time.Sleep(20 * time.Millisecond)
	}
	return nil
}

// SendWhileTheLeaderDies checks that nothing that was acknowledged is lost, and that a consumer sees all of it.
func SendWhileTheLeaderDies(send func(body string) error, seen *Collection) (string, error) {
	var acknowledged []string
	failures := 0
	deadline := time.Now().Add(killLimit)
	for at := 0; len(acknowledged) < killCount; at++ {
		if time.Now().After(deadline) {
			return "", fmt.Errorf("only %d sent", len(acknowledged))
		}
		if at == killAt {
			Output(map[string]any{"event": "kill-leader"})
		}
		body := fmt.Sprint("m", at)
		if err := send(body); err == nil {
			acknowledged = append(acknowledged, body)
		} else {
			failures++
		}
		time.Sleep(Pause)
	}
	err := Await("all consumed", killLimit, func() bool { return seen.Has(acknowledged...) })
	return fmt.Sprintf("%d acknowledged, all consumed; %d sends failed", killCount, failures), err
}

// Handle reports a delivery in the case "recovery", and returns whether it succeeds.
func Handle(kind, name string, offset int64) bool {
	Output(map[string]any{"event": "received", "group": kind, "name": name, "offset": offset})
	exists := func(rule string) bool {
		_, err := os.Stat(kind + "." + name + "." + rule)
		return err == nil
	}
	for exists("hold") {
		time.Sleep(100 * time.Millisecond)
	}
	return !exists("fail")
}

// Endings are what there is to close after a case, the last first.
type Endings []func() error

// Close closes all.
func (e *Endings) Close() {
	for at := len(*e) - 1; at >= 0; at-- {
		if err := (*e)[at](); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
}

// Add takes one more.
func (e *Endings) Add(end func() error) {
	*e = append(*e, end)
}
