package agent

import (
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
)

// A permanent failure of the old config, while the new one is downloading, must not block the new
// one.
func TestOldRunFailureDoesNotBlockNewConfig(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-1"] = "rejected late"
	mustAccept(t, w, command("a", 1, hubv1.StateRunning, "cfg-1", ""))
	for len(w.runs) == 0 || len(w.pending) > 0 {
		w.reconcile()
		w.act(0)
	}
	mustAccept(t, w, command("a", 2, hubv1.StateRunning, "cfg-2", ""))
	for _, token := range w.tokens() {
		w.progress(w.runs[token])
	}
	w.settle()
	if s := w.state("a"); s.State != hubv1.StateRunning || s.ConfigVersion != "cfg-2" || s.Error != nil {
		t.Fatalf("the stream is %+v", s)
	}
}
