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

// fakeAgent speaks as qemu-ga does, over the socket of slot 3. It begins with what an earlier client has left.
type fakeAgent struct {
	t     *testing.T
	l     net.Listener
	stale string
	// refuse is the error that it answers to everything but the synchronisation.
	refuse string

	mu            sync.Mutex
	sets          [][]string
	open, refused int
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
				a.t.Error("two clients at a time")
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
		case a.refuse != "":
			a.mu.Lock()
			a.refused++
			a.mu.Unlock()
			fmt.Fprintf(conn, `{"error":{"class":"GenericError","desc":%q}}`+"\n", a.refuse)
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

// bounded returns a context that expires after wait.Timeout.
func bounded(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func TestTheAgentSetsTheKeys(t *testing.T) {
	for name, stale := range map[string]string{
		"clean":                     "",
		"half an answer":            `{"return": {"keys": ["ssh-`,
		"an old answer":             "{\"return\": {}}\n\xff{\"return\": 12}\n",
		"an old answer of our kind": "\xff{\"return\": {}}\n\xff\xff{\"return\": \"x\"}\n",
		"noise":                     strings.Repeat("n", 200<<10) + "\n",
	} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			agent.stale = stale
			agent.run()
			data := fullData()
			if !guests.Apply(bounded(t), data) {
				t.Fatal("the keys are not applied")
			}
			if diff := cmp.Diff(data.SSHKeys, agent.last()); diff != "" {
				t.Errorf("keys (-want +got):\n%s", diff)
			}
			data.Version, data.SSHKeys = 8, nil
			if !guests.Apply(bounded(t), data) || len(agent.last()) != 0 {
				t.Errorf("no keys are %q", agent.last())
			}
		})
	}
}

func TestSessionKeysAreBesideTheDeclaredOnes(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base).run()
	if guests.SetSessionKeys(bounded(t), "web-1", []string{"ssh-ed25519 early"}) {
		t.Error("a VM that is not known has keys")
	}
	data := fullData()
	if !guests.Apply(bounded(t), data) {
		t.Fatal("the keys are not applied")
	}
	if want := append(data.SSHKeys[:2:2], "ssh-ed25519 early"); !cmp.Equal(agent.last(), want) {
		t.Errorf("keys %q", agent.last())
	}
	if !guests.SetSessionKeys(bounded(t), "web-1", nil) || !cmp.Equal(agent.last(), data.SSHKeys) {
		t.Errorf("keys after the session %q", agent.last())
	}
}

func TestWithoutAnAgentTheNextReadCounts(t *testing.T) {
	for name, read := range map[string]func(s served){
		"everything":   func(s served) { s.get("/v1") },
		"the keys":     func(s served) { s.get("/v1/ssh_keys") },
		"the EC2 keys": func(s served) { s.get("/latest/meta-data/public-keys/1/openssh-key") },
		"a tag": func(s served) {
			response, _ := s.do(http.MethodGet, "/v1", map[string]string{"If-None-Match": `"former"`})
			s.do(http.MethodGet, "/v1", map[string]string{"If-None-Match": response.Header.Get("ETag")})
		},
	} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			agent.refuse = "unable to open '/root/.ssh/authorized_keys'"
			agent.run()
			data := fullData()
			guests.Update(data)
			s := serve(t, guests, data.ID)
			read(s)
			data.Version, data.SSHKeys = 8, append(data.SSHKeys, "ssh-ed25519 new")[1:]
			applied := make(chan bool)
			go func() { applied <- guests.Apply(bounded(t), data) }()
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
				t.Error("the guest has read it")
			}
		})
	}
}

func TestNobodyIsWaitedForWhereNothingRuns(t *testing.T) {
	guests, base := newGuests(t)
	if guests.Apply(bounded(t), fullData()) {
		t.Error("applied without a process")
	}
	// A socket without a process behind it is what a killed one leaves.
	agent := startAgent(t, base)
	agent.l.(*net.UnixListener).SetUnlinkOnClose(false)
	_ = agent.l.Close()
	if guests.Apply(bounded(t), fullData()) {
		t.Error("applied by a dead process")
	}
}

// A guest that answers nothing, or never stops answering, costs its time and no more.
func TestABadAgentIsLeftInTime(t *testing.T) {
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
				t.Error("applied by a guest that did not say so")
			}
			<-left
		})
	}
}

func TestRemoveEndsTheWaiting(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	agent.refuse = "no"
	agent.run()
	applied := make(chan bool)
	go func() { applied <- guests.Apply(bounded(t), fullData()) }()
	wait.Until(t, "the agent refuses a command", func() (int, bool) {
		agent.mu.Lock()
		defer agent.mu.Unlock()
		return agent.refused, agent.refused > 0
	})
	if err := guests.Remove(t.Context(), "web-1"); err != nil {
		t.Fatal(err)
	}
	if <-applied {
		t.Error("a VM that was removed has taken its keys")
	}
}
