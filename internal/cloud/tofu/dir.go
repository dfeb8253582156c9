package tofu

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// Dir is a tenant's working directory, named after its UID.
//
//	run.lock      held by every process of the active run
//	work/         main.tf.json, .terraform, the saved plan, errored.tfstate
//	s/            sockets of the providers
//	runs/<run>/   progress.json, log.jsonl, outcome.json, supervisor.json, lease.json, spool/<serial>.tfstate
type Dir string

// socketDir is addressed by relative paths, because an absolute one can be too long for a socket.
// The supervisor runs in the Dir, and tofu and its providers in work/.
const socketDir = "s"

func (d Dir) lockPath() string          { return filepath.Join(string(d), "run.lock") }
func (d Dir) work() string              { return filepath.Join(string(d), "work") }
func (d Dir) runs() string              { return filepath.Join(string(d), "runs") }
func (d Dir) run(id string) string      { return filepath.Join(string(d), "runs", id) }
func (d Dir) spool(id string) string    { return filepath.Join(d.run(id), "spool") }
func (d Dir) sockets() string           { return filepath.Join(string(d), socketDir) }
func (d Dir) errored() string           { return filepath.Join(d.work(), "errored.tfstate") }
func (d Dir) progress(id string) string { return filepath.Join(d.run(id), "progress.json") }
func (d Dir) outcome(id string) string  { return filepath.Join(d.run(id), "outcome.json") }

// Log returns the path of a run's log, which holds tofu's redacted JSON lines.
func (d Dir) Log(id string) string { return filepath.Join(d.run(id), "log.jsonl") }

const backendURLFile = "backend.url"

// backendURL returns the path of the file that [PublishBackend] writes.
func (d Dir) backendURL() string { return filepath.Join(filepath.Dir(string(d)), backendURLFile) }

// PublishBackend records the URL of the server's state backend for the supervisors under root. The
// URL changes when the server restarts.
func PublishBackend(root, url string) error {
	return atomicfile.Write(filepath.Join(root, backendURLFile), []byte(url), 0o600)
}

// Outcome returns the outcome of a finished run, or ErrNoOutcome.
func (d Dir) Outcome(id string) (Outcome, error) {
	var o Outcome
	err := readJSON(d.outcome(id), &o)
	if errors.Is(err, os.ErrNotExist) {
		return Outcome{}, ErrNoOutcome
	}
	return o, err
}

// Progress returns a run's progress, or the zero value if it has reported none.
func (d Dir) Progress(id string) (Progress, error) {
	var p Progress
	err := readJSON(d.progress(id), &p)
	if errors.Is(err, os.ErrNotExist) {
		return Progress{}, nil
	}
	return p, err
}

// Leftover is an encrypted state that tofu wrote but the server did not receive.
type Leftover struct {
	Path string
	Envelope
	Body []byte
	// Err is set if the file is corrupt. tofu does not write errored.tfstate atomically, so a full
	// disk or a power loss can truncate it.
	Err error
}

// Leftovers returns the leftover states: corrupt ones first, then by ascending serial. The result
// is stable only while no run is active.
func (d Dir) Leftovers() ([]Leftover, error) {
	paths, err := fspath.Glob(d.runs(), "*/spool/*.tfstate")
	if err != nil {
		return nil, fmt.Errorf("list spooled states: %w", err)
	}
	var out []Leftover
	for _, p := range append(paths, d.errored()) {
		body, err := os.ReadFile(p)
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("read leftover state: %w", err)
		}
		env, err := ReadEnvelope(body)
		out = append(out, Leftover{Path: p, Envelope: env, Body: body, Err: err})
	}
	slices.SortStableFunc(out, func(a, b Leftover) int { return cmp.Compare(a.Serial, b.Serial) })
	return out, nil
}

// Remove deletes the file.
func (l Leftover) Remove() error { return os.Remove(l.Path) }

// Quarantine renames the file so that it is ignored but remains available for inspection. It
// returns the new path.
func (l Leftover) Quarantine() (string, error) {
	to := fmt.Sprintf("%s.quarantined-%d", strings.TrimSuffix(l.Path, ".tfstate"), l.Serial)
	return to, os.Rename(l.Path, to)
}

// Prune removes the directories of all but the newest keep runs, except those with leftover states.
func (d Dir) Prune(keep int) error {
	entries, err := os.ReadDir(d.runs())
	if err != nil {
		if errors.Is(err, os.ErrNotExist) {
			return nil
		}
		return fmt.Errorf("list runs: %w", err)
	}
	if len(entries) <= keep {
		return nil
	}
	slices.SortFunc(entries, func(a, b os.DirEntry) int { return modTime(a).Compare(modTime(b)) })
	for _, e := range entries[:len(entries)-keep] {
		if left, _ := fspath.Glob(d.spool(e.Name()), "*.tfstate"); len(left) > 0 {
			continue
		}
		if err := os.RemoveAll(d.run(e.Name())); err != nil {
			return fmt.Errorf("prune run: %w", err)
		}
	}
	return nil
}

// RemoveAll deletes the directory. It returns ErrBusy if a run is active.
func (d Dir) RemoveAll() error {
	l, err := d.lock()
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(os.RemoveAll(string(d)), l.Close())
}

func readJSON(path string, v any) error {
	raw, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(raw, v); err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

// ShareProviders initializes the directory with a symlink to the providers installed in from, which
// avoids "tofu init". from must outlive any run in the directory.
func (d Dir) ShareProviders(from Dir) error {
	source := filepath.Join(from.work(), ".terraform")
	target := filepath.Join(d.work(), ".terraform")
	if err := os.MkdirAll(target, 0o700); err != nil {
		return fmt.Errorf("create provider directory: %w", err)
	}
	providers := filepath.Join(source, "providers")
	if _, err := os.Stat(providers); err == nil {
		if err := os.Symlink(providers, filepath.Join(target, "providers")); err != nil {
			return fmt.Errorf("link providers: %w", err)
		}
	}
	for _, name := range []string{".terraform.lock.hcl", ".terraform/terraform.tfstate", ".terraform/freehold-ready"} {
		raw, err := os.ReadFile(filepath.Join(from.work(), name))
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("copy the result of tofu init: %w", err)
		}
		if err := replaceFile(filepath.Join(d.work(), name), raw); err != nil {
			return fmt.Errorf("copy the result of tofu init: %w", err)
		}
	}
	return nil
}
