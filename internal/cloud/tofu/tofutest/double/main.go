// Command double is a fake OpenTofu that supports only the resources of package tofutest.
package main

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
)

func main() { os.Exit(run(os.Args[1:])) }

// run implements version, init, plan, show, apply and state pull, and returns the exit code. Like
// OpenTofu, it uses the HTTP backend, encrypts state, prints JSON lines and saves its state when
// interrupted.
func run(args []string) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT)
	defer stop()
	p := &command{}
	var files []string
	for _, a := range args {
		switch name, value, _ := strings.Cut(a, "="); {
		case name == "-out":
			p.planFile = value
		case name == "-exclude":
			p.exclude = append(p.exclude, value)
		case name == "-destroy":
			p.destroy = true
		case !strings.HasPrefix(a, "-"):
			files = append(files, a)
		}
	}
	code, err := p.run(ctx, files)
	if err != nil {
		return p.fail(err)
	}
	return code
}

type command struct {
	mu       sync.Mutex
	planFile string
	exclude  []string
	destroy  bool
}

func (p *command) fail(err error) int {
	p.emit("diagnostic", "Error: "+err.Error(), map[string]any{"diagnostic": map[string]any{"severity": "error", "summary": err.Error()}})
	fmt.Fprintln(os.Stderr, "Error:", err)
	return 1
}

// emit prints a line in the format of "tofu -json".
func (p *command) emit(kind, message string, fields map[string]any) {
	line := map[string]any{"@level": "info", "@message": message, "@timestamp": time.Now().UTC(), "type": kind}
	maps.Copy(line, fields)
	raw, _ := json.Marshal(line)
	p.mu.Lock()
	defer p.mu.Unlock()
	_, _ = os.Stdout.Write(append(raw, '\n'))
}

func (p *command) run(ctx context.Context, args []string) (code int, err error) {
	switch args[0] {
	case "version":
		_, err = fmt.Fprintf(os.Stdout, `{"terraform_version":%q}`+"\n", tofutest.Version)
		return 0, err
	case "init":
		if err := os.MkdirAll(".terraform", 0o700); err != nil {
			return 0, err
		}
		return 0, os.WriteFile(".terraform/terraform.tfstate", []byte(`{"version":3,"backend":{"type":"http"}}`), 0o600)
	case "state":
		s, err := loadState()
		if err != nil {
			return 0, err
		}
		return 0, json.NewEncoder(os.Stdout).Encode(s)
	case "show":
		return 0, p.show(args[1])
	case "plan":
		return p.plan()
	case "apply":
		return p.apply(ctx, args[1:])
	}
	return 0, fmt.Errorf("unknown command %q", args[0])
}

// attributes are the attribute values of a resource.
type attributes map[string]any

func (a attributes) text(name string) string {
	s, _ := a[name].(string)
	return s
}

type state struct {
	Version   int             `json:"version"`
	Serial    int64           `json:"serial"`
	Lineage   string          `json:"lineage"`
	Resources []stateResource `json:"resources"`
}

type stateResource struct {
	Mode      string          `json:"mode"`
	Type      string          `json:"type"`
	Name      string          `json:"name"`
	Instances []stateInstance `json:"instances"`
}

type stateInstance struct {
	Key        string     `json:"index_key"`
	Attributes attributes `json:"attributes"`
}

func (s *state) things() map[string]attributes {
	out := map[string]attributes{}
	for _, r := range s.Resources {
		for _, i := range r.Instances {
			out[i.Key] = i.Attributes
		}
	}
	return out
}

func (s *state) set(things map[string]attributes) {
	s.Resources = []stateResource{}
	if len(things) == 0 {
		return
	}
	r := stateResource{Mode: "managed", Type: "fake_thing", Name: "t"}
	for _, key := range slices.Sorted(maps.Keys(things)) {
		r.Instances = append(r.Instances, stateInstance{key, things[key]})
	}
	s.Resources = append(s.Resources, r)
}

type change struct {
	Key    string     `json:"key"`
	Action string     `json:"action"` // create, update, delete, replace
	Before attributes `json:"before,omitempty"`
	After  attributes `json:"after,omitempty"`
}

func (p *command) desired() (map[string]attributes, error) {
	raw, err := os.ReadFile("main.tf.json")
	if err != nil {
		return nil, err
	}
	var c struct {
		Resource struct {
			Fake struct {
				T struct {
					Each map[string]attributes `json:"for_each"`
				} `json:"t"`
			} `json:"fake_thing"`
		} `json:"resource"`
	}
	err = json.Unmarshal(raw, &c)
	return c.Resource.Fake.T.Each, err
}

// changes compares the configuration with the refreshed state.
func (p *command) changes(s *state) ([]change, error) {
	want, err := p.desired()
	if err != nil {
		return nil, err
	}
	if p.destroy {
		want = nil
	}
	have := s.things()
	var out []change
	keys := maps.Clone(have)
	maps.Copy(keys, want)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		if slices.Contains(p.exclude, tofutest.AddressOf(key)) {
			continue
		}
		c := change{Key: key, Before: refreshed(have[key]), After: want[key]}
		switch {
		case c.Before == nil && c.After == nil:
			continue
		case c.Before == nil:
			c.Action = "create"
		case c.After == nil:
			c.Action = "delete"
		case c.Before.text("path") != c.After.text("path") || c.Before.text("kind") != c.After.text("kind"):
			c.Action = "replace"
		case !maps.Equal(c.Before, c.After):
			c.Action = "update"
		default:
			continue
		}
		out = append(out, c)
	}
	return out, nil
}

// refreshed returns a resource's current attributes, or nil if its file is gone.
func refreshed(a attributes) attributes {
	if a == nil {
		return nil
	}
	text, err := os.ReadFile(a.text("path"))
	if err != nil {
		return nil
	}
	if string(text) != a.text("text") {
		a = maps.Clone(a)
		a["text"] = string(text)
	}
	return a
}

func (p *command) plan() (int, error) {
	s, err := loadState()
	if err != nil {
		return 0, err
	}
	changes, err := p.changes(s)
	if err != nil {
		return 0, err
	}
	p.emitPlan(changes)
	if len(changes) == 0 {
		return 0, nil
	}
	raw, err := json.Marshal(changes)
	if err != nil {
		return 0, err
	}
	sealed, err := seal(raw)
	if err != nil {
		return 0, err
	}
	const exitChanges = 2 // as with "tofu plan -detailed-exitcode"
	return exitChanges, os.WriteFile(p.planFile, sealed, 0o600)
}

func (p *command) emitPlan(changes []change) {
	sum := map[string]any{"add": 0, "change": 0, "remove": 0, "operation": "plan"}
	add := func(what string) { sum[what] = sum[what].(int) + 1 }
	for _, c := range changes {
		switch c.Action {
		case "create":
			add("add")
		case "update":
			add("change")
		case "delete":
			add("remove")
		case "replace":
			add("add")
			add("remove")
		}
		p.emit("planned_change", tofutest.AddressOf(c.Key)+": Plan to "+c.Action,
			map[string]any{"change": map[string]any{"resource": c.resource(), "action": c.Action}})
	}
	p.emit("change_summary", fmt.Sprintf("Plan: %d to add, %d to change, %d to destroy.", sum["add"], sum["change"], sum["remove"]),
		map[string]any{"changes": sum})
}

func (c *change) resource() map[string]any {
	return map[string]any{"addr": tofutest.AddressOf(c.Key), "resource_key": c.Key}
}

func readPlan(path string) (changes []change, err error) {
	raw, err := os.ReadFile(path)
	if err == nil {
		raw, err = unseal(raw)
	}
	if err != nil {
		return nil, err
	}
	err = json.Unmarshal(raw, &changes)
	return changes, err
}

func (p *command) show(path string) error {
	changes, err := readPlan(path)
	if err != nil {
		return err
	}
	all := []any{}
	for _, c := range changes {
		actions, reason := []string{c.Action}, ""
		if c.Action == "replace" {
			actions = []string{"delete", "create"}
			reason = "replace_because_cannot_update"
		}
		secret := map[string]any{"secret": true}
		all = append(all, map[string]any{
			"address": tofutest.AddressOf(c.Key), "mode": "managed", "index": c.Key, "action_reason": reason,
			"change": map[string]any{"actions": actions, "before": c.Before, "after": c.After, "before_sensitive": secret, "after_sensitive": secret},
		})
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{"format_version": "1.2", "resource_changes": all})
}

func (p *command) apply(ctx context.Context, files []string) (int, error) {
	s, err := loadState()
	if err != nil {
		return 0, err
	}
	var changes []change
	if len(files) > 0 {
		changes, err = readPlan(files[0])
	} else if changes, err = p.changes(s); err == nil {
		p.emitPlan(changes)
	}
	if err != nil {
		return 0, err
	}
	things := s.things()
	failed := p.execute(ctx, changes)
	for _, c := range changes {
		switch {
		case failed[c.Key]:
			if c.Action == "replace" {
				delete(things, c.Key)
			}
		case c.Action == "delete":
			delete(things, c.Key)
		default:
			things[c.Key] = c.After
		}
	}
	if len(changes) > 0 || s.Serial == 0 {
		s.set(things)
		s.Serial++
		if err := s.save(); err != nil {
			return 0, err
		}
	}
	if len(failed) > 0 {
		return 1, nil
	}
	return 0, nil
}

// execute applies changes concurrently and returns the keys that failed.
func (p *command) execute(ctx context.Context, changes []change) map[string]bool {
	failed := map[string]bool{}
	var mu sync.Mutex
	var all sync.WaitGroup
	for _, c := range changes {
		all.Go(func() {
			hook := map[string]any{"hook": map[string]any{"resource": c.resource(), "action": c.Action}}
			p.emit("apply_start", tofutest.AddressOf(c.Key)+": "+c.Action, hook)
			err := c.do(ctx)
			if err == nil {
				p.emit("apply_complete", tofutest.AddressOf(c.Key)+": done", hook)
				return
			}
			mu.Lock()
			failed[c.Key] = true
			mu.Unlock()
			p.emit("apply_errored", tofutest.AddressOf(c.Key)+": failed", hook)
			p.emit("diagnostic", "Error: "+tofutest.FailureSummary, map[string]any{"diagnostic": map[string]any{
				"severity": "error", "summary": tofutest.FailureSummary, "detail": err.Error(), "address": tofutest.AddressOf(c.Key),
			}})
		})
	}
	all.Wait()
	return failed
}

func (c *change) do(ctx context.Context) error {
	if c.Action == "delete" || c.Action == "replace" {
		if err := os.Remove(c.Before.text("path")); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	if c.Action == "delete" {
		return nil
	}
	if hang, _ := c.After["hang"].(bool); hang {
		_ = os.WriteFile(c.After.text("path")+".hangs", nil, 0o600)
		select {}
	}
	if f := c.After.text("fail"); f != "" {
		return errors.New(f)
	}
	delay, _ := c.After["delay_ms"].(float64)
	return tofutest.Create(ctx, c.After.text("path"), c.After.text("text"), time.Duration(delay)*time.Millisecond)
}

// backend sends a request to the state's http backend.
func backend(method, query string, body []byte) (*http.Response, error) {
	req, err := http.NewRequestWithContext(context.Background(), method, os.Getenv("TF_HTTP_ADDRESS")+query, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.SetBasicAuth(os.Getenv("TF_HTTP_USERNAME"), os.Getenv("TF_HTTP_PASSWORD"))
	return http.DefaultClient.Do(req)
}

func loadState() (*state, error) {
	resp, err := backend(http.MethodGet, "", nil)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // read-only
	raw, err := io.ReadAll(resp.Body)
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the state: %w", err)
	case resp.StatusCode == http.StatusNotFound:
		return &state{Version: 4, Lineage: rand.Text(), Resources: []stateResource{}}, nil
	case resp.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("read the state: %s", resp.Status)
	}
	plain, err := unseal(raw)
	if err != nil {
		return nil, err
	}
	s := new(state)
	return s, json.Unmarshal(plain, s)
}

// save uploads the state, falling back to errored.tfstate as OpenTofu does.
func (s *state) save() error {
	plain, err := json.Marshal(s)
	if err != nil {
		return err
	}
	sealed, err := seal(plain)
	if err != nil {
		return err
	}
	resp, err := backend(http.MethodPost, "", sealed)
	if err == nil {
		_ = resp.Body.Close()
		if resp.StatusCode == http.StatusOK {
			return nil
		}
		err = fmt.Errorf("store the state: %s", resp.Status)
	}
	return errors.Join(err, os.WriteFile("errored.tfstate", sealed, 0o600))
}

// envelope is the format of an encrypted state.
type envelope struct {
	Serial  int64          `json:"serial"`
	Lineage string         `json:"lineage"`
	Meta    map[string]any `json:"meta"`
	Data    []byte         `json:"encrypted_data"`
	Version string         `json:"encryption_version"`
}

// newCipher derives a key from the passphrase in TF_ENCRYPTION, skipping PBKDF2 for speed.
func newCipher() (cipher.AEAD, error) {
	var v struct {
		Providers struct {
			PBKDF2 struct {
				Tenant struct {
					Passphrase string `json:"passphrase"`
				} `json:"tenant"`
			} `json:"pbkdf2"`
		} `json:"key_provider"`
	}
	if err := json.Unmarshal([]byte(os.Getenv("TF_ENCRYPTION")), &v); err != nil {
		return nil, fmt.Errorf("decode TF_ENCRYPTION: %w", err)
	}
	key := sha256.Sum256([]byte(v.Providers.PBKDF2.Tenant.Passphrase))
	block, err := aes.NewCipher(key[:])
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func seal(plain []byte) ([]byte, error) {
	b, err := newCipher()
	if err != nil {
		return nil, err
	}
	e := envelope{Meta: map[string]any{"key_provider.pbkdf2.tenant": "e30="}, Version: "v0"}
	_ = json.Unmarshal(plain, &e) // Copies the serial and lineage, which a plan lacks.
	e.Data = b.Seal(nil, nil, plain, nil)
	return json.Marshal(e)
}

func unseal(raw []byte) ([]byte, error) {
	b, err := newCipher()
	if err != nil {
		return nil, err
	}
	var e envelope
	if err := json.Unmarshal(raw, &e); err != nil {
		return nil, fmt.Errorf("decode encrypted envelope: %w", err)
	}
	plain, err := b.Open(nil, nil, e.Data, nil)
	if err != nil {
		return nil, errors.New("decryption failed for all provided methods")
	}
	return plain, nil
}
