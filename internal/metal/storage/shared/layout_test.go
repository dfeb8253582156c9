package shared

import (
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/ceph"
)

// parseLayout takes entries of the form IMAGE[@SNAPSHOT][<IMAGE@SNAPSHOT], where the second part is the parent.
func parseLayout(text string) (l layout) {
	parseRef := func(text string) ceph.Ref {
		image, snapshot, _ := strings.Cut(text, "@")
		if image == "base" {
			return ceph.Ref{Namespace: "images", Image: image, Snapshot: snapshot}
		}
		return ceph.Ref{Namespace: "own", Image: image, Snapshot: snapshot}
	}
	for entry := range strings.FieldsSeq(text) {
		own, parent, isClone := strings.Cut(entry, "<")
		image := ceph.Image{Ref: parseRef(own)}
		if isClone {
			image.Parent = parseRef(parent)
		}
		l = append(l, image)
	}
	return l
}

func TestGarbage(t *testing.T) {
	for name, test := range map[string]struct {
		layout          string
		needs           needs
		flatten, remove []string
	}{
		"a clone of an image stays one": {layout: "disk.0<base@base"},
		"a deleted restore point": {
			layout: "disk.0 disk.0@point.1 disk.0@point.2", needs: needs{snapshots: []string{"point.2"}}, remove: []string{"disk.0@point.1"},
		},
		"a rollback keeps its origin": {layout: "disk.0 disk.0@point.1 disk.1<disk.0@point.1", needs: needs{snapshots: []string{"point.1"}}},
		"until that is deleted": {
			layout: "disk.0 disk.0@point.1 disk.1<disk.0@point.1", flatten: []string{"disk.1"}, remove: []string{"disk.0@point.1", "disk.0"},
		},
		"a parent that is already in the trash": {
			layout: "disk.0 disk.1<disk.0@5abadc75", flatten: []string{"disk.1"}, remove: []string{"disk.0"},
		},
		"a replaced image with a restore point": {
			layout: "disk.0 disk.0@point.1 disk.1<disk.0@point.1 disk.1@point.2 disk.2", needs: needs{snapshots: []string{"point.2"}},
			flatten: []string{"disk.1"}, remove: []string{"disk.0@point.1", "disk.0"},
		},
		"numbers are not compared as text": {layout: "disk.10 disk.9", remove: []string{"disk.9"}},
		"an unfinished restore": {
			layout: "disk.0 next.A next.B next.B.X next.new.Y", needs: needs{prepared: "next.B"}, remove: []string{"next.A", "next.new.Y"},
		},
		"the operator's images and snapshots": {layout: "disk.0 disk.0@mine disk.1 disk.1@also-mine rescue"},
		"a lost disk":                         {layout: "next.A"},
	} {
		t.Run(name, func(t *testing.T) {
			names := func(refs []ceph.Ref) (names []string) {
				for _, r := range refs {
					names = append(names, strings.TrimSuffix(r.Image+"@"+r.Snapshot, "@"))
				}
				return names
			}
			g := parseLayout(test.layout).garbage(test.needs)
			flatten, remove := names(g.clones), names(append(g.snapshots, g.images...))
			if !slices.Equal(flatten, test.flatten) || !slices.Equal(remove, test.remove) {
				t.Errorf("flatten %v and remove %v, want %v and %v", flatten, remove, test.flatten, test.remove)
			}
		})
	}
}

func TestSuccessor(t *testing.T) {
	for text, want := range map[string]string{"": "disk.0", "next.A": "disk.0", "disk.9 disk.10 disk.10@point.1": "disk.11"} {
		if got := parseLayout(text).successor("own").Image; got != want {
			t.Errorf("the successor of %q is %s, want %s", text, got, want)
		}
	}
}
