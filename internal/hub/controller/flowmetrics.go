package controller

import (
	"github.com/prometheus/client_golang/prometheus"

	hubv1 "freehold.dev/freehold/api/hub"
)

// flowMetrics describes the series for a stream's [hubv1.Flow] and [hubv1.Backlog].
type flowMetrics struct {
	received, finished, inFlight, oldest  *prometheus.Desc
	queueMessages, queueBytes, queueLimit *prometheus.Desc
}

// sendFunc exports a value of one stream.
type sendFunc func(d *prometheus.Desc, t prometheus.ValueType, v float64, labels ...string)

func newFlowMetrics(desc func(name, help string, labels ...string) *prometheus.Desc) flowMetrics {
	return flowMetrics{
		received:      desc("received_messages_total", "Messages that a pipeline's inputs received."),
		finished:      desc("finished_messages_total", "Received messages by outcome: delivered, filtered or failed.", "outcome"),
		inFlight:      desc("in_flight_messages", "Messages that are being processed or written."),
		oldest:        desc("oldest_message_age_seconds", "Age of the oldest unfinished message of a running pipeline."),
		queueMessages: desc("backlog_messages", "Messages on the node's disk, by queue: buffer or dead_letters.", "queue"),
		queueBytes:    desc("backlog_bytes", "Size of the messages on the node's disk.", "queue"),
		queueLimit:    desc("backlog_limit_bytes", "Size at which the queue is full.", "queue"),
	}
}

func (c *flowMetrics) collect(send sendFunc, m *hubv1.Metrics) {
	const counter, gauge = prometheus.CounterValue, prometheus.GaugeValue
	if f := m.Flow; f != nil {
		send(c.received, counter, float64(f.Received))
		send(c.finished, counter, float64(f.Delivered), "delivered")
		send(c.finished, counter, float64(f.Filtered), "filtered")
		send(c.finished, counter, float64(f.Failed), "failed")
		send(c.inFlight, gauge, float64(f.InFlight))
		send(c.oldest, gauge, f.OldestSeconds)
	}
	for queue, depth := range map[string]hubv1.QueueDepth{"buffer": m.Backlog.Buffer, "dead_letters": m.Backlog.DeadLetters} {
		if depth == (hubv1.QueueDepth{}) {
			continue
		}
		send(c.queueMessages, gauge, float64(depth.Messages), queue)
		send(c.queueBytes, gauge, float64(depth.Bytes), queue)
		if depth.LimitBytes > 0 {
			send(c.queueLimit, gauge, float64(depth.LimitBytes), queue)
		}
	}
}
