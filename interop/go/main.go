// Runs named cases on the official Go client and prints one JSON line for each.
//
// Usage: interop NAMESERVER PREFIX CASE...; the topics PREFIX-CASE exist already.
package main

import (
	"dledger/harness"

	"github.com/apache/rocketmq-client-go/v2/rlog"
)

// Each does one thing that the client and the cluster should do together, and says what it saw.
const concurrent = 6

var cases = map[string]func(*setting) (string, error){
	"send-sync":         sendSync,
	"send-async":        sendAsync,
	"send-oneway":       sendOneWay,
	"send-batch":        sendBatch,
	"consume-push":      consumePush,
	"consume-orderly":   consumeOrderly,
	"consume-broadcast": consumeBroadcast,
	"filter-tag":        filterTag,
	"filter-sql":        filterSQL,
	"delay-levels":      delayLevels,
	"delay-timers":      absent("no delay but by level"),
	"transaction":       transaction,
	"retry-dlq":         retryDLQ,
	"reset-offset":      resetOffset,
	"request-reply":     requestReply,
	"query-id":          absent("no queries"),
	"query-key":         absent("no queries"),
	"pop":               absent("no pop"),
	"leader-killed":     leaderKilled,
	"recovery":          recovery,
	"standstill":        standstill,
	"told":              told,
}

func main() {
	rlog.SetLogLevel("error")
	harness.Main(cases, newSetting, concurrent)
}

func absent(why string) func(*setting) (string, error) {
	return func(*setting) (string, error) { return "", harness.Absent(why) }
}
