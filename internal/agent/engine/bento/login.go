package bento

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"
)

// loginFunc opens a connection with a component's credentials, and closes it.
type loginFunc func(context.Context) error

// loginOf returns a login for an output that connects only to write, or nil. Making the output itself
// connect at the start would keep its messages from a fallback while the server is down.
func loginOf(typ string, conf *yaml.Node) loginFunc {
	driver, dsn := text(conf, "driver"), text(conf, "dsn")
	cloudCredentials := text(conf, "secret_name") != "" || text(conf, "iam_enabled") == "true" || text(lookup(conf, "azure"), "entra_enabled") == "true"
	switch {
	case typ == "opensearch":
		conf = clone(conf)
		remove(conf, "batching")
		return func(ctx context.Context) error { return loginOpenSearch(ctx, conf) }
	case dsn == "", cloudCredentials:
		return nil
	case driver == "postgres", driver == "mysql":
		return func(ctx context.Context) error { return loginSQL(ctx, driver, dsn) }
	}
	return nil
}

func loginSQL(ctx context.Context, driver, dsn string) error {
	db, err := sql.Open(driver, dsn)
	if err != nil {
		return fmt.Errorf("dsn: %w", err)
	}
	defer db.Close()
	return db.PingContext(ctx)
}

// loginOpenSearch accepts any response but 401, since the user may be permitted only to write.
func loginOpenSearch(ctx context.Context, fields *yaml.Node) error {
	spec, err := copySpec(service.GlobalEnvironment().GetOutputConfig, "opensearch")
	if err != nil {
		return fmt.Errorf("load the output's spec: %w", err)
	}
	conf, err := spec.ParseYAML(encode(fields).out.String(), nil)
	if err != nil {
		return fmt.Errorf("parse the output's fields: %w", err)
	}
	client, err := newOpenSearchClient(conf)
	if err != nil {
		return fmt.Errorf("create a client: %w", err)
	}
	defer client.Close()
	request, _ := http.NewRequestWithContext(ctx, http.MethodHead, "/", http.NoBody) // cannot fail
	request.Close = true
	response, err := client.Client.Stream(request)
	if err != nil {
		return fmt.Errorf("send a request: %w", err)
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusUnauthorized {
		return errors.New("the server responds with 401 Unauthorized; check basic_auth")
	}
	return nil
}
