package guest_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/testkit/wait"
)

// fakeAgent fakes qemu-ga on the socket of slot 3. It sends stale at the start of each connection.
type fakeAgent struct {
	t     *testing.T
	l     net.Listener
	stale string
	// failWith, if set, is the error returned for every command except sync.
	failWith string

	mu             sync.Mutex
	sets           [][]string
	open, failures int
}

func startAgent(t *testing.T, base string) *fakeAgent {
	t.Helper()
	socket := filepath.Join(base, "run", "3", "qga.sock")
	if err := os.MkdirAll(filepath.Dir(socket), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := new(net.ListenConfig).Listen(t.Context(), "unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	a := &fakeAgent{t: t, l: l}
	t.Cleanup(func() { _ = l.Close() })
	return a
}

func (a *fakeAgent) run() *fakeAgent {
	go func() {
		for {
			conn, err := a.l.Accept()
			if err != nil {
				return
			}
			a.mu.Lock()
			if a.open++; a.open > 1 {
				a.t.Error("concurrent agent connections")
			}
			a.mu.Unlock()
			a.serve(conn)
			a.mu.Lock()
			a.open--
			a.mu.Unlock()
		}
	}()
	return a
}

func (a *fakeAgent) serve(conn net.Conn) {
	defer conn.Close()
	fmt.Fprint(conn, a.stale)
	lines := bufio.NewScanner(conn)
	for lines.Scan() {
		var request struct {
			Execute   string
			Arguments struct {
				ID       int64
				Username string
				Keys     []string
				Reset    bool
			}
		}
		if err := json.Unmarshal(bytes.TrimLeft(lines.Bytes(), "\xff"), &request); err != nil {
			fmt.Fprintf(conn, `{"error":{"class":"GenericError","desc":%q}}`+"\n", err.Error())
			continue
		}
		switch {
		case request.Execute == "guest-sync-delimited":
			fmt.Fprintf(conn, "\xff{\"return\": %d}\n", request.Arguments.ID)
		case a.failWith != "":
			a.mu.Lock()
			a.failures++
			a.mu.Unlock()
			fmt.Fprintf(conn, `{"error":{"class":"GenericError","desc":%q}}`+"\n", a.failWith)
		case request.Execute == "guest-ssh-add-authorized-keys" && request.Arguments.Username == "root" && request.Arguments.Reset:
			a.mu.Lock()
			a.sets = append(a.sets, request.Arguments.Keys)
			a.mu.Unlock()
			fmt.Fprintln(conn, `{"return": {}}`)
		default:
			fmt.Fprintln(conn, `{"error":{"class":"CommandNotFound","desc":"unknown"}}`)
		}
	}
}

func (a *fakeAgent) last() []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.sets) == 0 {
		return nil
	}
	return a.sets[len(a.sets)-1]
}

// timeoutContext returns a context that expires after wait.Timeout.
func timeoutContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func TestApplyThroughAgent(t *testing.T) {
	for name, stale := range map[string]string{
		"clean":            "",
		"partial reply":    `{"return": {"keys": ["ssh-`,
		"stale reply":      "{\"return\": {}}\n\xff{\"return\": 12}\n",
		"stale sync reply": "\xff{\"return\": {}}\n\xff\xff{\"return\": \"x\"}\n",
		"noise":            strings.Repeat("n", 200<<10) + "\n",
	} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			agent.stale = stale
			agent.run()
			data := fullData()
			if !guests.Apply(timeoutContext(t), data) {
				t.Fatal("the keys are not applied")
			}
			if diff := cmp.Diff(data.SSHKeys, agent.last()); diff != "" {
				t.Errorf("keys (-want +got):\n%s", diff)
			}
			data.Version, data.SSHKeys = 8, nil
			if !guests.Apply(timeoutContext(t), data) || len(agent.last()) != 0 {
				t.Errorf("keys = %q, want none", agent.last())
			}
		})
	}
}

func TestSessionKeys(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base).run()
	if guests.SetSessionKeys(timeoutContext(t), "web-1", []string{"ssh-ed25519 early"}) {
		t.Error("SetSessionKeys succeeded for an unknown VM")
	}
	data := fullData()
	if !guests.Apply(timeoutContext(t), data) {
		t.Fatal("the keys are not applied")
	}
	if want := append(data.SSHKeys[:2:2], "ssh-ed25519 early"); !cmp.Equal(agent.last(), want) {
		t.Errorf("keys %q", agent.last())
	}
	if !guests.SetSessionKeys(timeoutContext(t), "web-1", nil) || !cmp.Equal(agent.last(), data.SSHKeys) {
		t.Errorf("keys after the session %q", agent.last())
	}
}

func TestApplyThroughMetadataService(t *testing.T) {
	for name, read := range map[string]func(s metadataClient){
		"everything":   func(s metadataClient) { s.get("/v1") },
		"the keys":     func(s metadataClient) { s.get("/v1/ssh_keys") },
		"the EC2 keys": func(s metadataClient) { s.get("/latest/meta-data/public-keys/1/openssh-key") },
		"a tag": func(s metadataClient) {
			response, _ := s.do(http.MethodGet, "/v1", map[string]string{"If-None-Match": `"former"`})
			s.do(http.MethodGet, "/v1", map[string]string{"If-None-Match": response.Header.Get("ETag")})
		},
	} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			agent.failWith = "unable to open '/root/.ssh/authorized_keys'"
			agent.run()
			data := fullData()
			guests.Update(data)
			s := serve(t, guests, data.ID)
			read(s)
			data.Version, data.SSHKeys = 8, append(data.SSHKeys, "ssh-ed25519 new")[1:]
			applied := make(chan bool)
			go func() { applied <- guests.Apply(timeoutContext(t), data) }()
			wait.Until(t, "generation 8 is served", func() (string, bool) {
				_, body := s.get("/v1/generation")
				return body, body == "8\n"
			})
			select {
			case <-applied:
				t.Fatal("applied before the guest has read it")
			default:
			}
			read(s)
			if !<-applied {
				t.Error("Apply = false after the guest read the data")
			}
		})
	}
}

func TestApplyToStoppedVM(t *testing.T) {
	guests, base := newGuests(t)
	if guests.Apply(timeoutContext(t), fullData()) {
		t.Error("applied without a process")
	}
	// A killed process leaves its socket behind.
	agent := startAgent(t, base)
	agent.l.(*net.UnixListener).SetUnlinkOnClose(false)
	_ = agent.l.Close()
	if guests.Apply(timeoutContext(t), fullData()) {
		t.Error("applied by a dead process")
	}
}

// Cancellation interrupts an agent that never replies or never stops sending.
func TestApplyCancellation(t *testing.T) {
	for name, stale := range map[string]string{"silent": "", "endless": "x"} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			talk := make(chan struct{})
			left := make(chan struct{})
			go func() {
				defer close(left)
				conn, err := agent.l.Accept()
				if err != nil {
					return
				}
				defer conn.Close()
				close(talk)
				buffer := make([]byte, 64<<10)
				for err == nil {
					if stale == "" {
						_, err = conn.Read(buffer)
					} else {
						_, err = conn.Write(bytes.Repeat([]byte(stale), len(buffer)))
					}
				}
			}()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			applied := make(chan bool)
			go func() { applied <- guests.Apply(ctx, fullData()) }()
			<-talk
			cancel()
			if <-applied {
				t.Error("Apply = true without an acknowledgment")
			}
			<-left
		})
	}
}

func TestRemoveUnblocksApply(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	agent.failWith = "no"
	agent.run()
	applied := make(chan bool)
	go func() { applied <- guests.Apply(timeoutContext(t), fullData()) }()
	wait.Until(t, "the agent fails a command", func() (int, bool) {
		agent.mu.Lock()
		defer agent.mu.Unlock()
		return agent.failures, agent.failures > 0
	})
	if err := guests.Remove(t.Context(), "web-1"); err != nil {
		t.Fatal(err)
	}
	if <-applied {
		t.Error("Apply = true for a removed VM")
	}
}
