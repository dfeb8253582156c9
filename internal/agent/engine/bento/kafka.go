package bento

import (
	"log/slog"
	"strings"
)

// logKafka records a log message of the kafka_franz client about one broker. The client retries
// failed connections forever and logs most of them below the error level. On an idle topic, only its
// debug messages show that it has recovered.
func (c *component) logKafka(level slog.Level, message, broker string, hasError bool) {
	has := func(prefix string) bool { return strings.HasPrefix(message, prefix) }
	switch {
	case level >= slog.LevelError, has("unable to open connection "), has("connection initialization failed"),
		has("read from broker errored"):
		c.log(slog.LevelError, message)
		c.brokerFailed(broker)
	case !hasError && has("read ") && !has("read ApiVersions ") && !has("read SASL"):
		c.brokerResponded(broker, has("read Metadata ") || has("read FindCoordinator "))
	}
}

// brokerFailed attributes an input's consecutive failures to broker, unless the first of them was
// not a broker's failure.
func (c *component) brokerFailed(broker string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.kind != kindInput {
		return
	}
	c.errors++
	if c.failures == 1 || c.failedBroker != "" {
		c.failedBroker = broker
	}
}

// brokerResponded clears the failures that are attributed to a broker. A response to a discovery
// request shows only that the seed brokers and the responding broker work: other advertised addresses
// may be wrong.
func (c *component) brokerResponded(broker string, discovery bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.failedBroker != "" && (!discovery || c.failedBroker == broker || strings.HasPrefix(c.failedBroker, "seed")) {
		c.failures, c.failedBroker = 0, ""
	}
}
