package server_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	natsserver "github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The Sample kind is the example in CONTRIBUTING.md, renamed so that the two can coexist.
type (
	Sample     = meta.Resource[SampleSpec, SampleStatus]
	SampleSpec struct {
		Machines int `json:"machines" doc:"The maximum number of machines."`
	}
	SampleStatus struct{ meta.Readiness }
)

func Samples() resource.Kind {
	return &resource.Definition[SampleSpec, SampleStatus]{
		Info: &resource.Info{
			Kind: "Sample", Singular: "sample", Plural: "samples",
			Description: "A sample limits the size of a tenant.",
			Storage:     store.Kind{Name: "sample"},
			Parent:      cloudapi.TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			Columns:     []meta.Column{{Name: "MACHINES", JSONPath: "{.spec.machines}"}},
		},
		Validate: func(c *resource.Change[SampleSpec, SampleStatus]) (errs field.ErrorList, _ error) {
			if n := c.New.Spec.Machines; n < 0 {
				errs = append(errs, field.Invalid(field.NewPath("spec", "machines"), n, "must not be negative"))
			}
			return errs, nil
		},
		Derive: func(q *Sample) { q.Status.Readiness = resource.Ready(q.Metadata) },
	}
}

// subscribe starts a NATS server and subscribes to a subject.
func subscribe(t *testing.T, subject string) (url string, messages chan *nats.Msg) {
	broker, err := natsserver.NewServer(&natsserver.Options{Host: "127.0.0.1", Port: -1, JetStream: true, StoreDir: t.TempDir(), NoSigs: true})
	if err != nil {
		t.Fatal(err)
	}
	broker.Start()
	t.Cleanup(func() { broker.Shutdown(); broker.WaitForShutdown() })
	if !broker.ReadyForConnections(wait.Timeout) {
		t.Fatal("NATS did not start")
	}
	conn, err := nats.Connect(broker.ClientURL())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)
	messages = make(chan *nats.Msg, 100)
	_, err = conn.ChanSubscribe(subject, messages)
	if err := errors.Join(err, conn.Flush()); err != nil {
		t.Fatal(err)
	}
	return broker.ClientURL(), messages
}

func createProdTenant(t *testing.T, s *servertest.Server) {
	tenant := &cloudv1.Tenant{Metadata: meta.Metadata{Name: "prod"}, Spec: cloudv1.TenantSpec{KubernetesVersion: "1.35.0"}}
	if _, err := client.Tenants(s.Admin).Create(t.Context(), tenant); err != nil {
		t.Fatal(err)
	}
}

// TestNewKind checks that registering a definition is all that a kind needs.
func TestNewKind(t *testing.T) {
	ctx, config := t.Context(), servertest.Config(t)
	url, messages := subscribe(t, "freehold.sample.prod.main")
	config.NATSURL, config.Hooks.Resources = url, resource.Registry{Samples()}
	s := servertest.Start(t, config)
	createProdTenant(t, s)

	kinds, err := s.Admin.APIResources(ctx)
	if err != nil {
		t.Fatal(err)
	}
	samples := client.Objects(s.Admin, kinds[len(kinds)-1].CollectionPath("prod"))
	if _, err := samples.Create(ctx, &meta.Object{Metadata: meta.Metadata{Name: "main"}, Spec: []byte(`{"machines":3}`)}); err != nil {
		t.Fatal(err)
	}
	if _, err := samples.Patch(ctx, "main", []byte(`{"spec":{"machines":-1}}`)); err == nil || !strings.Contains(err.Error(), "spec.machines") {
		t.Errorf("invalid patch: error = %v, want one for spec.machines", err)
	}
	if _, err := samples.Delete(ctx, "main", client.DeleteOptions{}); err != nil {
		t.Fatal(err)
	}

	wait.Receive(t, "the NATS event", messages)
	wait.Until(t, "the audit entries", func() (any, bool) {
		entries, err := s.Admin.Audit(ctx, client.AuditFilter{Resource: "sample/prod/main"}, 10)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, e := range entries {
			got = append(got, e.Action+" "+e.Outcome)
		}
		slices.Sort(got)
		return got, slices.Equal(got, []string{"create-sample accepted", "delete-sample accepted", "patch-sample rejected"})
	})
	if s.API.OpenAPI().Components.Schemas.Map()["Sample"] == nil {
		t.Error("the OpenAPI document has no Sample schema")
	}
}

// TestKindConventions checks what generic clients expect of every kind.
func TestKindConventions(t *testing.T) {
	s := servertest.New(t)
	createProdTenant(t, s)
	kinds, err := s.Admin.APIResources(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	schemas := s.API.OpenAPI().Components.Schemas
	for _, kind := range kinds {
		properties := schemas.SchemaFromRef(schemas.Map()[kind.Kind+"Event"].Properties["object"].Ref).Properties
		if status := schemas.SchemaFromRef(properties["status"].Ref).Properties; status["observedGeneration"] == nil || status["conditions"] == nil {
			t.Errorf("%s: status lacks observedGeneration or conditions", kind.Kind)
		}
		if spec := properties["spec"]; spec != nil {
			for name, property := range schemas.SchemaFromRef(spec.Ref).Properties {
				if property.Description == "" {
					t.Errorf("%s: spec.%s has no doc tag", kind.Kind, name)
				}
			}
		}
		path := kind.CollectionPath(map[string]string{"Tenant": "prod", "User": "admin"}[kind.Parent])
		for event, err := range client.Objects(s.Admin, path).Watch(t.Context(), client.WatchOptions{}) {
			if err != nil {
				t.Errorf("watch %s: %v", path, err)
			}
			if err != nil || event.Type == meta.Bookmark {
				break
			}
		}
	}
}
