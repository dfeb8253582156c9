package cluster

import (
	"io/fs"
	"os"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestRecordOwners checks that each shared record can be written by only one package.
func TestRecordOwners(t *testing.T) {
	want := map[string][]string{
		"cluster.EndpointRecord":    {"controller/allocate"},
		"cluster.BootstrapRecord":   {"controller/join"},
		"cluster.RemovalsRecord":    {"controller/removal"},
		"cluster.RolloutRecord":     {"controller/rollout"},
		"cluster.SequenceRecord":    {"controller/rollback"},
		"cluster.MovesRecord":       {"controller/disruption"},
		"cluster.HealthHoldsRecord": {"controller/healthcheck"},
	}
	reference := regexp.MustCompile(`\bcluster\.\w+Record\b`)
	sources := os.DirFS("../..")
	got := map[string][]string{}
	err := fs.WalkDir(sources, ".", func(file string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(file) != ".go" || strings.HasSuffix(file, "_test.go") {
			return err
		}
		text, err := fs.ReadFile(sources, file)
		for _, name := range reference.FindAllString(string(text), -1) {
			got[name] = slices.Compact(append(got[name], path.Dir(file)))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("records are used by %v, want %v; read them from a Snapshot, and call their owner to change them", got, want)
	}
}
