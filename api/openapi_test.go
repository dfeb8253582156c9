package api_test

import (
	"bytes"
	"encoding/json"
	"flag"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	metalapi "freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit"
)

var update = flag.Bool("update", false, "regenerate the documents")

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

// document returns the OpenAPI document of the operator API.
func document(t *testing.T) []byte {
	t.Helper()
	doc, err := servertest.New(t).API.Document()
	if err != nil {
		t.Fatal(err)
	}
	return doc
}

// metalDocument returns the OpenAPI document of the Metal API.
func metalDocument(t *testing.T) []byte {
	t.Helper()
	doc, err := metalapi.New(metalapi.Config{Version: "v1", AtlasName: "atlas", Logger: slog.New(slog.DiscardHandler)}, metalapi.Dependencies{}).Document()
	if err != nil {
		t.Fatal(err)
	}
	return doc
}

func TestDocumentsAreCurrent(t *testing.T) {
	for file, got := range map[string][]byte{"openapi.json": document(t), "metal.json": metalDocument(t)} {
		if testkit.GoldenDiff(t, file, string(got), *update) != "" {
			t.Errorf("api/%s is out of date; run make generate", file)
		}
	}
}

// operation is the subset of an OpenAPI operation that the tests check.
type operation struct {
	OperationID string `json:"operationId"`
	Summary     string
	Tags        []string
	Access      string `json:"x-access"`
	Security    *[]map[string][]string
	Responses   map[string]struct {
		Content map[string]struct{ Schema json.RawMessage }
	}
}

// hubPath matches the paths whose errors have the Hub's envelope.
var hubPath = regexp.MustCompile(`^/api/v1/(nodes|streams|operations|config-versions|components)(/|$)`)

func TestDocumentDescribesEveryOperation(t *testing.T) {
	for name, render := range map[string]func(*testing.T) []byte{"operator API": document, "VM host": metalDocument} {
		t.Run(name, func(t *testing.T) { describesEveryOperation(t, render) })
	}
}

func describesEveryOperation(t *testing.T, render func(*testing.T) []byte) {
	var doc struct {
		OpenAPI    string
		Paths      map[string]map[string]operation
		Components struct {
			Schemas         map[string]json.RawMessage
			SecuritySchemes map[string]json.RawMessage
		}
	}
	data := render(t)
	if err := json.Unmarshal(data, &doc); err != nil {
		t.Fatal(err)
	}
	if doc.OpenAPI != "3.1.0" || len(doc.Components.SecuritySchemes) == 0 {
		t.Errorf("version %q, security schemes %v", doc.OpenAPI, doc.Components.SecuritySchemes)
	}
	ids := map[string]bool{}
	for path, methods := range doc.Paths {
		for method, op := range methods {
			where := method + " " + path
			if op.OperationID == "" || ids[op.OperationID] || op.Summary == "" || len(op.Tags) == 0 {
				t.Errorf("%s: id %q, summary %q, tags %v", where, op.OperationID, op.Summary, op.Tags)
			}
			ids[op.OperationID] = true
			if op.Access == "" || op.Security == nil || (op.Access == "public") != (len(*op.Security) == 0) {
				t.Errorf("%s: access %q, security %v", where, op.Access, op.Security)
			}
			envelope := "schemas/Failure"
			if hubPath.MatchString(path) {
				envelope = "schemas/Problem"
			}
			if failure := string(op.Responses["default"].Content["application/json"].Schema); !strings.Contains(failure, envelope) {
				t.Errorf("%s: its errors are described as %s", where, failure)
			}
			hasSuccess := false
			for status, r := range op.Responses {
				if strings.HasPrefix(status, "2") || status == "101" { // a WebSocket succeeds with 101
					hasSuccess = true
				}
				if strings.HasPrefix(status, "2") && status != "204" && len(r.Content) == 0 {
					t.Errorf("%s: response %s has no schema", where, status)
				}
			}
			if !hasSuccess {
				t.Errorf("%s has no success response", where)
			}
		}
	}
	for _, ref := range regexp.MustCompile(`"#/components/schemas/([^"]+)"`).FindAllSubmatch(data, -1) {
		if doc.Components.Schemas[string(ref[1])] == nil {
			t.Errorf("there is no schema %s", ref[1])
		}
	}
	if !bytes.Equal(data, render(t)) {
		t.Error("the document is not deterministic")
	}
	for _, foreign := range []string{"$schema", "problem+json", "ErrorModel"} {
		if bytes.Contains(data, []byte(foreign)) {
			t.Errorf("the document contains %s", foreign)
		}
	}
}

func TestDocumentDescribesEveryField(t *testing.T) {
	for _, file := range []string{"openapi.json", "metal.json"} {
		data, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var doc any
		if err := json.Unmarshal(data, &doc); err != nil {
			t.Fatal(err)
		}
		checkDescriptions(t, file, doc)
	}
}

// checkDescriptions reports each property and parameter below node that has no description.
func checkDescriptions(t *testing.T, path string, node any) {
	switch node := node.(type) {
	case []any:
		for _, child := range node {
			checkDescriptions(t, path, child)
		}
	case map[string]any:
		if _, isParameter := node["in"].(string); isParameter && node["description"] == nil {
			t.Errorf("%s: parameter %s has no description", path, node["name"])
		}
		properties, _ := node["properties"].(map[string]any)
		for name, schema := range properties {
			if schema.(map[string]any)["description"] == nil {
				t.Errorf("%s: field %s has no description; add a doc tag and run make generate", path, name)
			}
		}
		for key, child := range node {
			checkDescriptions(t, path+"/"+key, child)
		}
	}
}
