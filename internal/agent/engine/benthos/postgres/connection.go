// Package postgres provides the postgres input and output for Benthos.
package postgres

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redpanda-data/benthos/v4/public/service"
)

// Register adds the input and the output to an environment.
func Register(env *service.Environment) error {
	return errors.Join(
		env.RegisterBatchInput("postgres", inputSpec(), newInput),
		env.RegisterBatchOutput("postgres", outputSpec(), newOutput),
	)
}

func dsnField() *service.ConfigField {
	return service.NewStringField("dsn").Secret().Description("The connection string, as a URL or key=value pairs.").
		Example("postgres://user:${secret:password}@127.0.0.1:5432/orders")
}

func mappingField() *service.ConfigField {
	return service.NewBloblangField("args_mapping").Description("A mapping to an array with a value for each placeholder.").
		Example("root = [ this.id, this.amount ]")
}

func open(ctx context.Context, dsn string, connections int) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(dsn)
	if err != nil {
		return nil, errMalformedDSN
	}
	config.MaxConns = int32(max(1, min(connections, 64)))
	if config.ConnConfig.ConnectTimeout == 0 {
		config.ConnConfig.ConnectTimeout = 10 * time.Second
	}
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, err
	}
	if err := pool.Ping(ctx); err != nil {
		pool.Close()
		return nil, fmt.Errorf("connect to PostgreSQL: %w", err)
	}
	return pool, nil
}

// errMalformedDSN replaces the parser's error, which may quote a password.
var errMalformedDSN = errors.New("malformed dsn: expected postgres://user:password@host:port/database")

func checkDSN(dsn string) error {
	if _, err := pgxpool.ParseConfig(dsn); err != nil {
		return errMalformedDSN
	}
	return nil
}

// isConnError distinguishes connection failures from rejected statements.
func isConnError(err error) bool {
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) {
		// 08 is a connection exception; 57P is a server shutdown or startup.
		return strings.HasPrefix(pgErr.Code, "08") || strings.HasPrefix(pgErr.Code, "57P")
	}
	var connect *pgconn.ConnectError
	var network net.Error
	return errors.As(err, &connect) || errors.As(err, &network) || pgconn.SafeToRetry(err) ||
		strings.Contains(err.Error(), "conn closed") || strings.Contains(err.Error(), "unexpected EOF")
}

// arguments evaluates args_mapping for message i of a batch.
func arguments(mapping *service.MessageBatchBloblangExecutor, i int) ([]any, error) {
	result, err := mapping.Query(i)
	if err != nil {
		return nil, fmt.Errorf("args_mapping: %w", err)
	}
	if result == nil {
		return nil, errors.New("args_mapping deleted the root; it must return an array")
	}
	value, err := result.AsStructuredMut()
	if err != nil {
		return nil, fmt.Errorf("args_mapping: %w", err)
	}
	args, ok := value.([]any)
	if !ok {
		return nil, fmt.Errorf("args_mapping returned %T; it must return an array", value)
	}
	for n, arg := range args {
		args[n] = argument(arg)
	}
	return args, nil
}

// argument converts a mapping result to a type that pgx can encode.
func argument(value any) any {
	number, ok := value.(json.Number)
	if !ok {
		return value
	}
	if n, err := number.Int64(); err == nil {
		return n
	}
	if f, err := number.Float64(); err == nil {
		return f
	}
	return number.String()
}
