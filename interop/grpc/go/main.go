// Runs named cases on the official Go client that speaks gRPC and prints one JSON line for each.
//
// Usage: interop ENDPOINTS PREFIX CASE...; the topics PREFIX-CASE exist already.
package main

import (
	"dledger/harness"
	"os"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
)

// Each does one thing that the client and the cluster should do together, and says what it saw.
var cases = map[string]func(*setting) (string, error){
	"simple":        simple,
	"send":          send,
	"invisible":     invisible,
	"push":          push,
	"fifo":          fifo,
	"delay":         delay,
	"recall":        recall,
	"transaction":   transaction,
	"filter-tag":    filterTag,
	"filter-sql":    filterSQL,
	"retry-dlq":     retryDLQ,
	"leader-killed": leaderKilled,
	"recovery":      recovery,
	"told":          told,

	"lite-push":           litePush,
	"lite-fifo":           litePush,
	"lite-simple":         absent("no lite simple consumer"),
	"lite-retry":          liteRetry,
	"lite-exclusive":      liteExclusive,
	"lite-wildcard":       liteWildcard("*"),
	"lite-wildcard-group": liteWildcard(),
	"lite-offset":         absent("no offset options"),
	"lite-suspend":        liteSuspend,
	"lite-leader-killed":  liteLeaderKilled,
}

func absent(why string) func(*setting) (string, error) {
	return func(*setting) (string, error) { return "", harness.Absent(why) }
}

func main() {
	// The client's own switch is a variable of the environment that no shell can export.
	rmq.EnableSsl = os.Getenv("TLS") == "true"
	harness.Main(cases, newSetting, len(cases))
}
