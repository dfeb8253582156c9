package resource

import (
	"slices"
	"testing"
)

func TestDistinctKeepsMachinesThatShareADisplayName(t *testing.T) {
	machines := &Kind{Singular: "machine", Path: "/api/v1/machines"}
	prod := Target{Kind: machines, Name: "7f9c", displayName: "workers-0"}
	staging := Target{Kind: machines, Name: "02ab", displayName: "workers-0"}
	want := []Target{prod, staging}
	if got := distinct([]Target{prod, staging, prod}); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
