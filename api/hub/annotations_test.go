package hub

import (
	"maps"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
)

func TestPatchAnnotations(t *testing.T) {
	const reserved = "freehold.dev/vm-uid"
	current := map[string]string{reserved: "1", "owner": "ada"}
	path := field.NewPath("annotations")
	got, errs := PatchAnnotations(current, map[string]*string{"owner": nil, meta.AnnotationProtected: new("true")}, path)
	want := map[string]string{reserved: "1", meta.AnnotationProtected: "true"}
	if len(errs) > 0 || !maps.Equal(got, want) || current["owner"] != "ada" {
		t.Errorf("PatchAnnotations() = %v, %v, and left %v; want %v", got, errs, current, want)
	}
	for _, test := range []struct {
		key   string
		value *string
		want  string
	}{
		{reserved, new("2"), "reserved"},
		{reserved, nil, "reserved"},
		{meta.AnnotationProtected, new("yes"), `"true", "false"`},
		{"no spaces", new(""), "Invalid value"},
		{"large", new(strings.Repeat("x", 256<<10)), "Too long"},
	} {
		_, errs := PatchAnnotations(current, map[string]*string{test.key: test.value}, path)
		if len(errs) != 1 || !strings.Contains(errs[0].Error(), test.want) {
			t.Errorf("errors for %s = %v, want %q", test.key, errs, test.want)
		}
	}
}
