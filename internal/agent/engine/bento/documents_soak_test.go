//go:build integration && soak

//soak:part brokers

package bento_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"sync"
	"testing"

	"go.mongodb.org/mongo-driver/bson"
	"go.mongodb.org/mongo-driver/mongo"
	"go.mongodb.org/mongo-driver/mongo/options"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func mongoFields(address string) string {
	return `url: "mongodb://` + address + `", database: shop, collection: orders`
}

const (
	mongoInsert = `, operation: insert-one, document_map: root.id = this.id`
	mongoFind   = `, query: "root = {}", json_marshal_mode: relaxed`
)

func TestMongoDBLosesNothing(t *testing.T) {
	connector{
		start:  func(t testing.TB) *services.Server { return services.MongoDB(t) },
		output: `mongodb: {` + mongoFields("ADDRESS") + mongoInsert + `}`,
		input:  `mongodb: {` + mongoFields("ADDRESS") + mongoFind + `}`,
		finite: true,
	}.test(t)
}

func startReplicaSet(t *testing.T) *services.Server {
	db := services.MongoDB(t, "--replSet", "r", "--setParameter", "shutdownTimeoutMillisForSignaledShutdown=0")
	client, err := mongo.Connect(t.Context(), options.Client().SetHosts([]string{db.Address}).SetDirect(true))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Disconnect(t.Context())
	if err := client.Database("admin").RunCommand(t.Context(), bson.M{"replSetInitiate": bson.M{}}).Err(); err != nil {
		t.Fatal(err)
	}
	return db
}

func TestMongoDBQueries(t *testing.T) {
	n, db := newNode(t), startReplicaSet(t)
	fields := mongoFields(db.Address)
	n.runJob(`
input: {generate: {count: 200, batch_size: 50, interval: "", mapping: root.id = counter()}}
output: {mongodb: {` + fields + mongoInsert + `}}`)

	for _, query := range []string{
		`query: 'root.id."$lt" = 8', sort: {id: -1}, limit: 1`,
		`operation: aggregate, query: 'root = [{"$match": {"id": 7}}]'`,
	} {
		out := filepath.Join(t.TempDir(), "out")
		n.runJob(fmt.Sprintf(`
input: {mongodb: {%[1]s, %[2]s, json_marshal_mode: relaxed}}
pipeline:
  processors:
    - mongodb: {%[1]s, operation: find-one, filter_map: root.id = this.id + 1, json_marshal_mode: relaxed}
    - cache: {resource: c, operator: set, key: k, value: '${! @mongo_collection } ${! this.id }'}
    - cache: {resource: c, operator: get, key: k}
cache_resources: [{label: c, mongodb: {%[1]s_cache, key_field: k, value_field: v}}]
output: {file: {path: %[3]q}}`, fields, query, out))
		awaitContent(t, out, "orders 8\n")
	}

	// Restart the server while a cursor is open.
	sink := &sink{ids: map[string]int{}}
	restarted := make(chan struct{})
	resume := sync.OnceFunc(func() { close(restarted) })
	defer resume()
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-restarted
		sink.ServeHTTP(w, r)
	}))
	t.Cleanup(receiver.Close)
	r := n.start(`
input: {mongodb: {` + fields + mongoFind + `, batch_size: 2}}
output: {http_client: {url: "` + receiver.URL + `", timeout: 10m, max_in_flight: 1}}`)
	n.ready(r)
	db.Stop()
	db.Start()
	resume()
	n.ended(r)
	if err := sink.hasAll(200); err != nil || r.Err() != nil || r.Metrics().Errors == 0 {
		t.Errorf("%v; failure = %+v, metrics = %+v", err, r.Err(), r.Metrics())
	}
}

func TestOpenSearchLosesNothing(t *testing.T) {
	n, server := newNode(t), services.OpenSearch(t)
	url := "http://" + server.Address
	output := `opensearch: {urls: ["` + url + `"], index: orders, action: index, id: '${! this.id }'}`
	source := &source{address: freeAddress(t)}
	config := `{input: {http_server: {address: "` + source.address + `", path: /}}, output: {` + output + `}}`
	writer := n.observe(config)
	stopSending := source.send(t)
	source.awaitMore(t)
	n.kill(writer.Run)
	writer = n.observe(config)
	source.awaitMore(t)
	idle := n.observe(`{input: {http_server: {address: "` + freeAddress(t) + `"}}, output: {` + output + `}}`)
	server.Stop()
	writer.problem()
	idle.problem()
	server.Start()
	source.awaitMore(t)
	writer.recovered()
	idle.recovered()
	sent := stopSending()

	// The index maps id to a number, so the server refuses one document of this batch.
	out := filepath.Join(t.TempDir(), "out")
	n.runJob(fmt.Sprintf(`
input: {generate: {count: 3, batch_size: 3, interval: "", mapping: 'root.id = [-1, "x", -2].index(counter() - 1)'}}
output: {fallback: [%s, file: {path: %q}]}`, output, out))
	awaitContent(t, out, `{"id":"x"}`+"\n")
	wait.Until(t, fmt.Sprint(sent+2, " documents are indexed"), func() (any, bool) {
		response, err := http.Get(url + "/orders/_count")
		if err != nil {
			return err, false
		}
		defer response.Body.Close()
		var result struct{ Count int64 }
		json.NewDecoder(response.Body).Decode(&result)
		return result, result.Count == sent+2
	})
}
