//go:build integration && soak

//soak:part brokers

package bento_test

import (
	"testing"

	"freehold.dev/freehold/internal/testkit/services"
)

func TestSlowBrokersLoseNothing(t *testing.T) {
	const amqp = `urls: ["amqp://guest:guest@ADDRESS/"]`
	const mysql = `driver: mysql, dsn: "root@tcp(ADDRESS)/test", table: orders, columns: [id],
    init_verify_conn: true, init_statement: "CREATE TABLE IF NOT EXISTS orders (id bigint)"`
	testConnectors(t, map[string]connector{
		"amqp_0_9": {
			start:  services.RabbitMQ,
			output: `amqp_0_9: {` + amqp + `, exchange: "", key: orders, persistent: true}`,
			input:  `amqp_0_9: {` + amqp + `, queue: orders, queue_declare: {enabled: true, durable: true}}`,
		},
		"mysql": {
			start:  services.MariaDB,
			output: `sql_insert: {` + mysql + `, args_mapping: "root = [this.id]"}`,
			input:  `sql_select: {` + mysql + `}`,
			finite: true,
		},
	})
}
