package bento

import (
	"database/sql"
	"slices"
	"strings"
	"testing"
)

func TestComponents(t *testing.T) {
	var names []string
	for _, c := range Components() {
		names = append(names, c.Type+"."+c.Name)
	}
	for _, name := range strings.Fields("kafka kafka_franz mqtt nats nats_jetstream redis_streams amqp_0_9 amqp_1 sql_raw aws_s3 http_client http_server file") {
		if !slices.Contains(names, "input."+name) || !slices.Contains(names, "output."+name) {
			t.Errorf("%s is missing", name)
		}
	}
	for _, driver := range sqlDrivers {
		if !slices.Contains(sql.Drivers(), driver) {
			t.Errorf("SQL driver %s is not linked", driver)
		}
	}
}
