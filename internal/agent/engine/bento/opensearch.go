package bento

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/opensearch-project/opensearch-go/v4"
	"github.com/opensearch-project/opensearch-go/v4/opensearchapi"
	"github.com/warpstreamlabs/bento/public/service"
)

const (
	// bulkTimeout exceeds the minute for which the server waits for a shard.
	bulkTimeout = 90 * time.Second
	// bulkSize is the size in bytes after which a batch continues in another request.
	bulkSize = 5 << 20
	// maxResends limits the client's immediate retries, each of which can duplicate documents without an ID.
	maxResends = 3
)

var errOpenSearchAWS = errors.New("aws.enabled: signing requests for AWS is not supported; use basic_auth")

// openSearchOutput replaces Bento's opensearch output. That one ignores the field pipeline, reorders a
// batch, and sends messages verbatim, so that the server executes a message's further lines as actions.
type openSearchOutput struct {
	client *opensearchapi.Client
	// fields holds "action" and the action's parameters, by their names in the bulk API.
	fields map[string]*service.InterpolatedString
}

func registerOpenSearch(env *service.Environment) error {
	spec, err := copySpec(env.GetOutputConfig, "opensearch")
	if err != nil {
		return err
	}
	return env.RegisterBatchOutput("opensearch", spec,
		func(conf *service.ParsedConfig, _ *service.Resources) (service.BatchOutput, service.BatchPolicy, int, error) {
			var err error
			o := &openSearchOutput{fields: map[string]*service.InterpolatedString{}}
			for key, name := range map[string]string{"action": "action", "_index": "index", "_id": "id", "pipeline": "pipeline", "routing": "routing"} {
				o.fields[key] = getField(&err, conf.FieldInterpolatedString, name)
			}
			batching := getField(&err, conf.FieldBatchPolicy, "batching")
			inFlight := getField(&err, conf.FieldInt, "max_in_flight")
			if err == nil {
				o.client, err = newOpenSearchClient(conf)
			}
			return o, batching, inFlight, err
		})
}

func newOpenSearchClient(conf *service.ParsedConfig) (*opensearchapi.Client, error) {
	if enabled, _ := conf.FieldBool("aws", "enabled"); enabled {
		return nil, errOpenSearchAWS
	}
	tlsConfig, _, err := conf.FieldTLSToggled("tls")
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = tlsConfig
	transport.MaxIdleConnsPerHost = transport.MaxIdleConns
	config := opensearch.Config{Transport: transport, MaxRetries: maxResends}
	for _, u := range getField(&err, conf.FieldURLList, "urls") {
		config.Addresses = append(config.Addresses, u.String())
	}
	if enabled, _ := conf.FieldBool("basic_auth", "enabled"); enabled {
		config.Username = getField(&err, conf.FieldString, "basic_auth", "username")
		config.Password = getField(&err, conf.FieldString, "basic_auth", "password")
	}
	if err != nil {
		return nil, err
	}
	return opensearchapi.NewClient(opensearchapi.Config{Client: config})
}

func (*openSearchOutput) Connect(context.Context) error { return nil }

// Close stops the client's health checks.
func (o *openSearchOutput) Close(context.Context) error { return o.client.Close() }

// WriteBatch rejects each message that the server has not confirmed.
func (o *openSearchOutput) WriteBatch(ctx context.Context, batch service.MessageBatch) error {
	var failures *service.BatchError
	fail := func(i int, err error) {
		if failures == nil {
			failures = service.NewBatchError(batch, err)
		}
		failures = failures.Failed(i, err)
	}
	fields := map[string]*service.MessageBatchInterpolationExecutor{}
	for key, value := range o.fields {
		fields[key] = batch.InterpolationExecutor(value)
	}
	for next := 0; next < len(batch); {
		var body []byte
		var included []int
		for ; next < len(batch) && len(body) < bulkSize; next++ {
			lines, err := bulkLines(batch[next], next, fields)
			if err != nil {
				fail(next, err)
				continue
			}
			body = append(body, lines...)
			included = append(included, next)
		}
		if len(included) > 0 {
			o.send(ctx, body, included, fail)
		}
	}
	if failures != nil {
		return failures
	}
	return nil
}

// bulkLines encodes the message at index i of a batch.
func bulkLines(message *service.Message, i int, fields map[string]*service.MessageBatchInterpolationExecutor) ([]byte, error) {
	parameters := map[string]string{}
	for key, expression := range fields {
		value, err := expression.TryString(i)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", key, err)
		}
		if value != "" {
			parameters[key] = value
		}
	}
	action := parameters["action"]
	delete(parameters, "action")
	if err := oneOf(action, []string{"create", "delete", "index", "update"}); err != nil {
		return nil, fmt.Errorf("action: %w", err)
	}
	var lines bytes.Buffer
	_ = json.NewEncoder(&lines).Encode(map[string]any{action: parameters}) // cannot fail
	if action == "delete" {
		return lines.Bytes(), nil
	}
	document, err := message.AsBytes()
	if err == nil {
		err = json.Compact(&lines, document)
	}
	if err != nil {
		return nil, fmt.Errorf("the message is not a JSON document: %w", err)
	}
	return append(lines.Bytes(), '\n'), nil
}

// send makes one request for the messages with the included indexes.
func (o *openSearchOutput) send(ctx context.Context, body []byte, included []int, fail func(int, error)) {
	ctx, cancel := context.WithTimeout(ctx, bulkTimeout)
	defer cancel()
	response, err := o.client.Bulk(ctx, opensearchapi.BulkReq{Body: bytes.NewReader(body)})
	if err != nil && response != nil && response.Inspect().Response != nil {
		err = responseError(response.Inspect().Response.StatusCode, err)
	}
	if err == nil && len(response.Items) != len(included) {
		err = fmt.Errorf("got %d results for %d messages", len(response.Items), len(included))
	}
	for n, i := range included {
		if err != nil {
			fail(i, fmt.Errorf("bulk request: %w", err))
		} else if err := bulkItemError(response.Items[n]); err != nil {
			fail(i, err)
		}
	}
}

// responseError has the form of the errors of Bento's HTTP client, by which the gate tells an overloaded
// server from a bad message.
func responseError(status int, cause error) error {
	return fmt.Errorf("unexpected response code (%d), Error: %w", status, cause)
}

func bulkItemError(item map[string]opensearchapi.BulkRespItem) error {
	for action, result := range item {
		if result.Error != nil {
			return fmt.Errorf("%s: %w", result.Error.Type, responseError(result.Status, errors.New(result.Error.Reason)))
		}
		alreadyDeleted := action == "delete" && result.Status == http.StatusNotFound
		if result.Status == http.StatusOK || result.Status == http.StatusCreated || alreadyDeleted {
			return nil
		}
	}
	return errors.New("the server did not confirm the write")
}
