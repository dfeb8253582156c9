//go:build integration && soak

//soak:part host-faults

package metal

import (
	"os"
	"path/filepath"
	"testing"
)

// Deleting a VM works when nothing is left, even if metald has to start in that state.
func TestDeleteOnExhaustedFileSystem(t *testing.T) {
	for fault, exhaust := range map[string]func(t *testing.T, dir string){
		"is full": func(t *testing.T, dir string) { fill(t, filepath.Join(dir, "filler")) },
		"has no free inodes": func(_ *testing.T, dir string) {
			for {
				f, err := os.CreateTemp(dir, "")
				if err != nil {
					return
				}
				f.Close()
			}
		},
	} {
		for _, restart := range []string{"no restart", "kill", "stop"} {
			t.Run(fault+"/"+restart, func(t *testing.T) {
				h := newSmallHost(t, "size=640m,nr_inodes=1000")
				h.create("web", h.spec(public(1)))
				h.waitConverged("web")
				junk, err := os.MkdirTemp(filepath.Dir(h.base), "junk")
				if err != nil {
					t.Fatal(err)
				}
				defer os.RemoveAll(junk)
				exhaust(t, junk)
				h.waitFault(fault)
				if stop := map[string]func(){"kill": h.kill, "stop": h.stop}[restart]; stop != nil {
					stop()
					exhaust(t, junk)
					h.start()
					h.waitFault(fault)
					exhaust(t, junk)
				}
				h.must(h.atlas().DeleteVM(t.Context(), "web"))
				h.waitDeleted("web")
			})
		}
	}
}
