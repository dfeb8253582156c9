package uefivars_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/metal/uefivars"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// rig is a running Saver with a simulated pool.
type rig struct {
	t    *testing.T
	path string

	mu    sync.Mutex
	saved uefivars.Copy
	puts  int
	// choose runs when a write chooses its version, and can fail it.
	choose func() error
}

func newRig(t *testing.T) *rig {
	r := &rig{t: t, path: filepath.Join(t.TempDir(), "vars.fd"), choose: func() error { return nil }}
	saver := uefivars.Saver{Path: r.path, MaxBytes: 100, Put: r.put, Logger: slog.New(slog.DiscardHandler)}
	testkit.Run(t, func(ctx context.Context) error {
		saver.Run(ctx)
		return nil
	})
	return r
}

func (r *rig) put(_ context.Context, read func() ([]byte, error)) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.choose(); err != nil {
		return err
	}
	data, err := read()
	if err != nil {
		return err
	}
	r.puts++
	r.saved, err = uefivars.Decode(data, 100)
	return err
}

func (r *rig) onChoose(f func() error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.choose = f
}

func (r *rig) write(variables string) {
	pathtest.Must(r.t, errors.Join(os.WriteFile(r.path, []byte(variables), 0o600), os.Chtimes(r.path, time.Now(), time.Now())))
}

// expect checks the pool after two seconds, and returns the number of writes so far.
func (r *rig) expect(variables, migration, when string) int {
	r.t.Helper()
	<-time.After(2 * time.Second)
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if string(r.saved.Variables) != variables || r.saved.Migration != migration {
		r.t.Fatalf("%s, the pool has %q, want %q and %q", when, r.saved, variables, migration)
	}
	return r.puts
}

func TestSaverFollowsTheFile(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.write("one")
		r.expect("", "", "without a permit")
		pathtest.Must(t, uefivars.Permit(r.path, ""))
		puts := r.expect("one", "", "with a permit")
		if r.expect("one", "", "later") != puts {
			t.Error("unchanged variables are saved again")
		}
		r.onChoose(func() error { return errors.New("the pool is down") })
		r.write("two")
		r.expect("one", "", "during an outage")
		r.onChoose(func() error { return nil })
		r.expect("two", "", "after the outage")
	})
}

func TestSourceDoesNotWriteAfterAHandover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.onChoose(func() error { return uefivars.Revoke(r.path) })
		r.write("source")
		pathtest.Must(t, uefivars.Permit(r.path, ""))
		r.expect("", "", "after a handover during the write")
		r.onChoose(func() error { return nil })
		pathtest.Must(t, uefivars.Permit(r.path, ""))
		r.expect("source", "", "after the guest has returned")
	})
}

func TestDestinationSavesOnlyWhatItsGuestWrites(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.write("delivered")
		pathtest.Must(t, uefivars.Permit(r.path, "m"))
		r.expect("", "", "before the guest runs")
		r.write("changed")
		pathtest.Must(t, uefivars.Permit(r.path, "m"))
		r.expect("changed", "m", "during the migration")
		r.write("settled")
		pathtest.Must(t, uefivars.Permit(r.path, ""))
		r.expect("settled", "", "after it")
	})
}

func TestDecodeRefusesBadCopies(t *testing.T) {
	data, err := uefivars.Copy{Variables: []byte("four")}.Encode()
	pathtest.Must(t, err)
	if _, err := uefivars.Decode(data, 3); err == nil {
		t.Error("an oversized copy is accepted")
	}
	if _, err := uefivars.Decode(data[:len(data)-1], 4); err == nil {
		t.Error("a truncated copy is accepted")
	}
}
