//go:build integration

package addons

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"helm.sh/helm/v4/pkg/chart/common"
	chart "helm.sh/helm/v4/pkg/chart/v2"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

type clusterWithToken struct{}

func (clusterWithToken) Capabilities(context.Context) (string, []string, error) {
	return "v1.34.3", nil, nil
}

func (clusterWithToken) Lookup(_ context.Context, ref addon.Ref) (json.RawMessage, error) {
	if ref.Name != "token" {
		return nil, nil
	}
	return []byte(`{"apiVersion": "v1", "kind": "Secret", "data": {"a": "b"}}`), nil
}

// TestHostileCharts pulls each chart from an OCI registry.
func TestHostileCharts(t *testing.T) {
	const valid = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}"
	file := filepath.Join(t.TempDir(), "schema.json")
	program, err := proctest.BinaryOrSelf("freehold")
	pathtest.Must(t, err, os.WriteFile(file, []byte("{}"), 0o600))
	for name, c := range map[string]struct{ template, schema, kubernetes, want string }{
		"harmless":      {template: valid, want: "<nil>"},
		"memory":        {template: `{{ repeat 4000000000 "a" }}`, want: "memory limit"},
		"file":          {template: valid, schema: `{"$ref": "file://` + file + `"}`, want: "resolution is not supported"},
		"network":       {template: valid, schema: `{"$ref": "http://127.0.0.1:1/"}`, want: "resolution is not supported"},
		"lookups":       {template: `{{ lookup "v1" "Secret" "a" (randAlpha 20) }}`, want: "after 5 rounds"},
		"quoted value":  {template: `{{ fail (print "bad " .Values.password) }}`, want: "bad …"},
		"quoted Secret": {template: `{{ fail (toJson (lookup "v1" "Secret" "a" "token")) }}`, want: "withheld"},
		"unused Secret": {template: `{{ lookup "v1" "Secret" "a" "token" }}{{ fail "no replicas" }}`, want: "no replicas"},
		"empty":         {want: "not 0"},
		"unsupported":   {template: valid, kubernetes: ">=1.35.0", want: "the cluster runs v1.34.3"},
	} {
		t.Run(name, func(t *testing.T) {
			path, err := chartutil.Save(&chart.Chart{
				Metadata:  &chart.Metadata{APIVersion: "v2", Name: "a", Version: "1.0.0+b", KubeVersion: c.kubernetes},
				Templates: []*common.File{{Name: "templates/a.yaml", Data: []byte(c.template)}},
				Schema:    []byte(cmp.Or(c.schema, "{}")),
			}, t.TempDir())
			archive, readErr := os.ReadFile(path)
			pathtest.Must(t, err, readErr)
			digest := fmt.Sprintf("sha256:%x", sha256.Sum256(archive))
			mux := http.NewServeMux()
			mux.HandleFunc("/v2/charts/a/blobs/"+digest, func(w http.ResponseWriter, _ *http.Request) { w.Write(archive) })
			mux.HandleFunc("/v2/charts/a/manifests/1.0.0_b", func(w http.ResponseWriter, _ *http.Request) {
				fmt.Fprintf(w, `{"layers":[{"mediaType":"application/vnd.cncf.helm.chart.content.v1.tar+gzip","digest":%q,"size":%d}]}`, digest, len(archive))
			})
			registry := httptest.NewTLSServer(mux)
			defer registry.Close()
			loader := source.NewLoader(program)
			loader.HTTP = registry.Client()
			_, err = loader.Load(t.Context(), cloudv1.Addon{
				Name: "a", Namespace: "a", Values: "password: hunter2",
				Chart: cloudv1.AddonChart{Repository: "oci://" + registry.Listener.Addr().String() + "/charts", Name: "a", Version: "1.0.0+b"},
			}, source.Target{}, clusterWithToken{})
			if !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("got %v, want %s", err, c.want)
			}
		})
	}
}
