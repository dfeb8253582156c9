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
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fakeAgent fakes qemu-ga on the socket of slot 3. It sends stale at the start of each connection.
type fakeAgent struct {
	t     *testing.T
	l     net.Listener
	stale string
	// failWith, if set, is the error returned for every command except sync.
	failWith string
	// exec, if set, runs the input of guest-exec. By default every script succeeds.
	exec func(script string) (ok bool)

	mu       sync.Mutex
	rootKeys []string
	commands []string
	results  []chan bool // of guest-exec, by PID
	open     int
	frozen   int
	lag      time.Duration // of the clock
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
		var request agentRequest
		if err := json.Unmarshal(bytes.TrimLeft(lines.Bytes(), "\xff"), &request); err != nil {
			fmt.Fprintf(conn, `{"error":{"class":"GenericError","desc":%q}}`+"\n", err.Error())
			continue
		}
		if request.Execute == "guest-sync-delimited" {
			fmt.Fprintf(conn, "\xff{\"return\": %d}\n", request.Arguments.ID)
			continue
		}
		_ = json.NewEncoder(conn).Encode(a.handle(request))
	}
}

type agentRequest struct {
	Execute   string
	Arguments struct {
		ID, PID, Time int64
		Keys          []string
		Reset         bool
		Input         []byte `json:"input-data"`
	}
}

type object = map[string]any

func (a *fakeAgent) handle(request agentRequest) object {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.commands = append(a.commands, request.Execute)
	if a.failWith != "" {
		return object{"error": object{"class": "GenericError", "desc": a.failWith}}
	}
	args, result := request.Arguments, any(object{})
	switch request.Execute {
	case "guest-exec":
		done := make(chan bool, 1)
		result, a.results = object{"pid": len(a.results)}, append(a.results, done)
		go func() { done <- a.exec == nil || a.exec(string(args.Input)) }()
	case "guest-exec-status":
		select {
		case ok := <-a.results[args.PID]:
			result = object{"exited": true, "exitcode": map[bool]int{false: 1}[ok]}
		default:
		}
	case "guest-get-time":
		result = time.Now().Add(-a.lag).UnixNano()
	case "guest-set-time":
		a.lag = time.Since(time.Unix(0, args.Time))
	case "guest-fsfreeze-freeze":
		result, a.frozen = 1, 1
	case "guest-fsfreeze-thaw":
		result, a.frozen = a.frozen, 0
	case "guest-ssh-get-authorized-keys":
		result = object{"keys": slices.Clone(a.rootKeys)}
	case "guest-ssh-add-authorized-keys", "guest-ssh-remove-authorized-keys":
		a.rootKeys = slices.DeleteFunc(a.rootKeys, func(key string) bool { return args.Reset || slices.Contains(args.Keys, key) })
		if strings.Contains(request.Execute, "add") {
			a.rootKeys = append(a.rootKeys, args.Keys...)
		}
	default:
		return object{"error": object{"class": "CommandNotFound", "desc": "unknown"}}
	}
	return object{"return": result}
}

// count returns how often the agent has received a command.
func (a *fakeAgent) count(command string) int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(slices.DeleteFunc(slices.Clone(a.commands), func(c string) bool { return c != command }))
}

func (a *fakeAgent) await(command string) {
	a.t.Helper()
	wait.Until(a.t, "the agent receives "+command, func() (int, bool) { n := a.count(command); return n, n > 0 })
}

// newKeys returns data whose keys changed in its latest generation.
func newKeys(generation int64, keys ...string) vm.GuestData {
	data := fullData()
	data.Version, data.SSHKeysGeneration, data.SSHKeys = generation, generation, keys
	return data
}

// timeoutContext returns a context that expires after wait.Timeout.
func timeoutContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func TestInstallKeysThroughAgent(t *testing.T) {
	for name, stale := range map[string]string{
		"clean":            "",
		"partial reply":    `{"return": {"keys": ["ssh-`,
		"stale reply":      "{\"return\": {}}\n\xff{\"return\": 12}\n",
		"stale sync reply": "\xff{\"return\": {}}\n\xff\xff{\"return\": \"x\"}\n",
		"noise":            strings.Repeat("n", 600<<10) + "\n",
	} {
		t.Run(name, func(t *testing.T) {
			guests, base := newGuests(t)
			agent := startAgent(t, base)
			agent.stale = stale
			agent.run()
			for range 2 {
				if !guests.InstallKeys(timeoutContext(t), newKeys(7)) || guests.InstalledKeys("web-1") != 7 {
					t.Fatal("the keys are not installed")
				}
			}
			if n := agent.count("guest-exec"); n != 1 {
				t.Errorf("the script ran %d times", n)
			}
		})
	}
}

// A script that outlasts its request is not started again, and it may undo what the guest reports.
func TestSlowKeyScript(t *testing.T) {
	guests, base := newGuests(t)
	agent, exit := startAgent(t, base), make(chan bool, 2)
	agent.exec = func(string) bool { return <-exit }
	agent.run()
	ctx, cancel := context.WithCancel(t.Context())
	installed := make(chan bool)
	go func() { installed <- guests.InstallKeys(ctx, newKeys(7)) }()
	agent.await("guest-exec-status")
	cancel()
	if <-installed {
		t.Fatal("installed before the script exited")
	}
	guests.Update(newKeys(8))
	serve(t, guests, "web-1").Do(http.MethodPut, "/v1/ssh_keys_installed/8", nil)
	if got := guests.InstalledKeys("web-1"); got != 0 {
		t.Errorf("generation %d counts as installed while the script for 7 runs", got)
	}
	exit <- true
	exit <- true
	if !guests.InstallKeys(timeoutContext(t), newKeys(8)) || agent.count("guest-exec") != 2 {
		t.Errorf("the script ran %d times, want once for each generation", agent.count("guest-exec"))
	}
}

// A read of the metadata service does not prove that authorized_keys was updated.
func TestReadingKeysDoesNotInstallThem(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	agent.exec = func(string) bool { return false }
	agent.run()
	guests.Update(newKeys(7))
	s := serve(t, guests, "web-1")
	installed := make(chan bool)
	go func() { installed <- guests.InstallKeys(timeoutContext(t), newKeys(7)) }()
	agent.await("guest-exec-status")
	s.get("/v1")
	s.get("/v1/ssh_keys")
	s.Do(http.MethodPut, "/v1/ssh_keys_installed/8", nil).Want(http.StatusBadRequest)
	unprivileged := serveFrom(t, guests, "web-1", 1024)
	unprivileged.Do(http.MethodPut, "/v1/ssh_keys_installed/7", nil).Want(http.StatusForbidden)
	if got := guests.InstalledKeys("web-1"); got != 0 {
		t.Errorf("generation %d counts as installed", got)
	}
	s.Do(http.MethodPut, "/v1/ssh_keys_installed/7", nil)
	if !<-installed {
		t.Error("the guest's report was ignored")
	}
}

func TestSessionKeys(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	const own, session = "ssh-ed25519 own", "ssh-ed25519 new" + guest.SessionKeySuffix
	agent.rootKeys = []string{own, "ssh-ed25519 leftover" + guest.SessionKeySuffix}
	agent.run()
	if guests.SetSessionKeys(timeoutContext(t), "web-1", nil) {
		t.Error("SetSessionKeys succeeded for an unknown VM")
	}
	guests.Update(fullData())
	for _, keys := range [][]string{{session}, nil} {
		if !guests.SetSessionKeys(timeoutContext(t), "web-1", keys) {
			t.Fatal("SetSessionKeys failed")
		}
		agent.mu.Lock()
		if diff := cmp.Diff(append([]string{own}, keys...), agent.rootKeys); diff != "" {
			t.Errorf("root's keys (-want +got):\n%s", diff)
		}
		agent.mu.Unlock()
	}
}

func TestApplyThroughMetadataService(t *testing.T) {
	for name, read := range map[string]func(s metadataClient){
		"everything":   func(s metadataClient) { s.get("/v1") },
		"the keys":     func(s metadataClient) { s.get("/v1/ssh_keys") },
		"the EC2 keys": func(s metadataClient) { s.get("/latest/meta-data/public-keys/1/openssh-key") },
		"a tag": func(s metadataClient) {
			response := s.Do(http.MethodGet, "/v1", nil, "If-None-Match", `"former"`)
			s.Do(http.MethodGet, "/v1", nil, "If-None-Match", response.Header.Get("ETag"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			guests, _ := newGuests(t)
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

func TestInstallKeysInStoppedVM(t *testing.T) {
	guests, base := newGuests(t)
	if guests.InstallKeys(timeoutContext(t), newKeys(7)) {
		t.Error("applied without a process")
	}
	// A killed process leaves its socket behind.
	agent := startAgent(t, base)
	agent.l.(*net.UnixListener).SetUnlinkOnClose(false)
	_ = agent.l.Close()
	if guests.InstallKeys(timeoutContext(t), newKeys(7)) {
		t.Error("applied by a dead process")
	}
}

// Cancellation interrupts an agent that never replies or never stops sending.
func TestInstallKeysCancellation(t *testing.T) {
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
			go func() { applied <- guests.InstallKeys(ctx, newKeys(7)) }()
			<-talk
			cancel()
			if <-applied {
				t.Error("InstallKeys = true without an acknowledgment")
			}
			<-left
		})
	}
}

func TestRemoveUnblocksInstallKeys(t *testing.T) {
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	agent.failWith = "no"
	agent.run()
	applied := make(chan bool)
	go func() { applied <- guests.InstallKeys(timeoutContext(t), newKeys(7)) }()
	agent.await("guest-exec")
	if err := guests.Remove(t.Context(), "web-1"); err != nil {
		t.Fatal(err)
	}
	if <-applied {
		t.Error("InstallKeys = true for a removed VM")
	}
}
