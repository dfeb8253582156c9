package bento

import (
	"context"
	"errors"
	"fmt"
	"math"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/warpstreamlabs/bento/public/service"
	"go.mongodb.org/mongo-driver/bson"
	"go.mongodb.org/mongo-driver/mongo"
	"go.mongodb.org/mongo-driver/mongo/options"
	"go.yaml.in/yaml/v4"
)

// mongoInput replaces Bento's mongodb input, which takes a failed cursor for the end of the results, so
// that a job completes with documents missing. This one runs the query again.
type mongoInput struct {
	collection           *mongo.Collection
	query                any
	options              options.FindOptions
	aggregate, canonical bool

	mu sync.Mutex
	// cursor is nil while disconnected.
	cursor *mongo.Cursor
}

func registerMongoInput(env *service.Environment) error {
	spec, err := copySpec(env.GetInputConfig, "mongodb")
	if err != nil {
		return err
	}
	return env.RegisterBatchInput("mongodb", spec, func(conf *service.ParsedConfig, _ *service.Resources) (service.BatchInput, error) {
		m, err := newMongoInput(conf)
		if err != nil {
			return nil, err
		}
		return service.AutoRetryNacksBatchedToggled(conf, m)
	})
}

func newMongoInput(conf *service.ParsedConfig) (_ *mongoInput, err error) {
	get := func(name string) string { return getField(&err, conf.FieldString, name) }
	m := &mongoInput{aggregate: get("operation") == "aggregate", canonical: get("json_marshal_mode") == "canonical"}
	if conf.Contains("batch_size") {
		size := getField(&err, conf.FieldInt, "batch_size")
		err = errors.Join(err, require(size > 0, "batch_size: must be positive"))
		m.options.SetBatchSize(int32(min(size, math.MaxInt32)))
	}
	if conf.Contains("sort") {
		order := getField(&err, conf.FieldIntMap, "sort")
		err = errors.Join(err, require(len(order) <= 1, "sort: takes only one key; use an aggregation for more"))
		m.options.SetSort(order)
	}
	if conf.Contains("limit") {
		m.options.SetLimit(int64(max(0, getField(&err, conf.FieldInt, "limit"))))
	}
	// The URL can override the timeout.
	settings := options.Client().SetSocketTimeout(30 * time.Second).ApplyURI(get("url"))
	if user, password := get("username"), get("password"); user != "" && password != "" {
		settings.SetAuth(options.Credential{Username: user, Password: password})
	}
	database, collection := get("database"), get("collection")
	query := getField(&err, conf.FieldBloblang, "query")
	if err != nil {
		return nil, err
	}
	if m.query, err = query.Query(map[string]any{}); err != nil {
		return nil, fmt.Errorf("query: %w", err)
	}
	client, err := mongo.Connect(context.Background(), settings) // does not wait for a server
	if err != nil {
		return nil, fmt.Errorf("url: %w", err)
	}
	m.collection = client.Database(database).Collection(collection)
	return m, nil
}

func (m *mongoInput) Connect(ctx context.Context) (err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.aggregate {
		m.cursor, err = m.collection.Aggregate(ctx, m.query, &options.AggregateOptions{BatchSize: m.options.BatchSize})
	} else {
		m.cursor, err = m.collection.Find(ctx, m.query, &m.options)
	}
	return err
}

func (m *mongoInput) ReadBatch(ctx context.Context) (service.MessageBatch, service.AckFunc, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cursor == nil {
		return nil, nil, service.ErrNotConnected
	}
	var batch service.MessageBatch
	for m.cursor.Next(ctx) {
		batch = append(batch, m.message(m.cursor.Current))
		if m.options.BatchSize == nil || m.cursor.RemainingBatchLength() == 0 {
			return batch, func(context.Context, error) error { return nil }, nil
		}
	}
	err := m.cursor.Err()
	if err == nil {
		return nil, nil, service.ErrEndOfInput
	}
	_ = m.cursor.Close(ctx)
	m.cursor = nil
	return nil, nil, fmt.Errorf("the query was interrupted and will start over: %w", err)
}

func (m *mongoInput) message(document bson.Raw) *service.Message {
	data, err := bson.MarshalExtJSON(document, m.canonical, false)
	message := service.NewMessage(data)
	message.SetError(err)
	message.MetaSetMut("mongo_database", m.collection.Database().Name())
	message.MetaSetMut("mongo_collection", m.collection.Name())
	return message
}

func (m *mongoInput) Close(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return m.collection.Database().Client().Disconnect(ctx)
}

var mongoHosts = regexp.MustCompile(`^mongodb://(?:[^/]*@)?([^/?]+)`)

// mongoTarget returns the hosts of a connection string. It returns none if the client may use others:
// those in an SRV record, or the unlisted members of a replica set that is given by a single seed.
func mongoTarget(url string) (t target) {
	m := mongoHosts.FindStringSubmatch(url)
	if m == nil {
		return target{}
	}
	hosts := strings.Split(m[1], ",")
	singleSeed := len(hosts) == 1 && strings.Contains(strings.ToLower(url), "replicaset=")
	if singleSeed || len(hosts) > maxAddresses {
		return target{}
	}
	for _, host := range hosts {
		address := serverAddress("mongodb", host)
		if address == "" {
			return target{}
		}
		t.addresses = append(t.addresses, address)
	}
	return t
}

// defaultWriteConcerns makes MongoDB writes durable unless the config sets w. Bento would send an empty
// one, for which a replica set stores the document and then returns an error, on every retry.
func (p *pipeline) defaultWriteConcerns() {
	for _, c := range p.components {
		writes := c.name == "mongodb" && (c.kind == kindOutput || c.kind == kindProcessor)
		if !writes || c.config == nil || text(lookup(c.config, "write_concern"), "w") != "" {
			continue
		}
		_, concern := remove(c.config, "write_concern")
		if concern == nil || concern.Kind != yaml.MappingNode {
			concern = &yaml.Node{Kind: yaml.MappingNode}
		}
		set(concern, "w", newScalar("!!str", "majority"))
		if lookup(concern, "j") == nil {
			set(concern, "j", newScalar("!!bool", "true"))
		}
		set(c.config, "write_concern", concern)
	}
}
