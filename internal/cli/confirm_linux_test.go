package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/server/servertest"
)

// terminal returns both ends of a new pseudo-terminal.
func (s *shell) terminal() (keyboard, tty *os.File) {
	s.t.Helper()
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(s.t, err)
	s.t.Cleanup(func() { keyboard.Close() })
	must(s.t, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	must(s.t, err)
	tty, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", n), os.O_RDWR|unix.O_NOCTTY, 0)
	must(s.t, err)
	s.t.Cleanup(func() { tty.Close() })
	return keyboard, tty
}

// onTerminal runs a command whose standard input is a terminal, on which the user types answers.
func (s *shell) onTerminal(answers, command string) result {
	s.t.Helper()
	keyboard, tty := s.terminal()
	// Decline further questions, so that an unexpected one fails the test instead of blocking it.
	_, err := keyboard.WriteString(answers + strings.Repeat("n\n", 10))
	must(s.t, err)
	s.input = tty
	defer func() { s.input = nil }()
	return s.run(strings.Fields(command)...)
}

func (s *shell) deleting(kind, name string) bool {
	return strings.TrimSpace(s.ok("get", kind, name, "-o", "jsonpath={.metadata.deletionTimestamp}")) != ""
}

func TestDeleteAsksOnATerminal(t *testing.T) {
	s := newShell(t)
	s.populate()
	wipe := "wipe Machine prod/prod-worker-0: the machine at 10.0.0.6:50000 is reset"
	if out := s.ok("delete", "tenant", "prod", "--dry-run"); !strings.Contains(out, "tenant/prod deleted (dry run)\n") || !strings.Contains(out, wipe) {
		t.Errorf("dry run:\n%s", out)
	}
	for _, answer := range []string{"n\n", "\n", "\x04"} {
		r := s.onTerminal(answer, "delete tenants --all --wait=false")
		if r.code != 1 || !strings.Contains(r.err, wipe) || !strings.Contains(r.err, "delete Tenant lab") || strings.Count(r.err, "[y/N]") != 1 {
			t.Errorf("answer %q: %+v", answer, r)
		}
	}
	if s.deleting("tenant", "prod") || s.deleting("tenant", "lab") {
		t.Fatal("a tenant was deleted without confirmation")
	}

	s.ok("annotate", "machine", worker, meta.AnnotationProtected+"=true")
	r := s.onTerminal("y\n", "delete tenants --all --wait=false")
	if r.code != 1 || !strings.Contains(r.err, "prod-worker-0 is protected") || s.deleting("tenant", "prod") || !s.deleting("tenant", "lab") {
		t.Errorf("want only lab to be deleted: %+v", r)
	}
	s.ok("annotate", "machine", worker, meta.AnnotationProtected+"-")
	if r := s.onTerminal("", "delete tenant prod --wait=false --yes"); r.code != 0 || r.err != "" || !s.deleting("tenant", "prod") {
		t.Errorf("with --yes: %+v", r)
	}
}

func TestDeleteAsksAgainAboutWhatItCouldNotPreview(t *testing.T) {
	s := newShell(t)
	s.ok("create", "tenant", "a")
	s.ok("create", "tenant", "b")
	refused := false
	s.intercept("DELETE /api/v1/tenants/b", func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if !refused {
			refused = true
			w.WriteHeader(http.StatusConflict)
			return
		}
		next.ServeHTTP(w, r)
	})
	r := s.onTerminal("y\nn\n", "delete tenants a b --wait=false")
	if r.code != 1 || !strings.Contains(r.err, "delete Tenant b") || !s.deleting("tenant", "a") || s.deleting("tenant", "b") {
		t.Errorf("want only a to be deleted: %+v", r)
	}
}

func TestDeleteNodeListsItsStreams(t *testing.T) {
	s := newShell(t)
	s.ok("create", "node", "edge")
	s.ok("run", "stream", "edge/orders", "-f", s.file("orders.yaml", benthosConfig))
	for _, command := range []string{"delete node edge", "delete stream edge/orders"} {
		if r := s.onTerminal("n\n", command); r.code != 1 || !strings.Contains(r.err, "delete Stream edge/orders") {
			t.Errorf("%s: %+v", command, r)
		}
	}
	s.ok("get", "stream", "edge/orders")
}

func TestDestructiveUpdatesAskOnATerminal(t *testing.T) {
	s := newShell(t)
	s.populate()
	const (
		scale = "scale node-group prod-worker -t prod --count 0"
		get   = "get node-group prod-worker -t prod -o "
	)
	s.file("group.yaml", strings.Replace(s.ok(strings.Fields(get+"yaml")...), "count: 1", "count: 0", 1))
	count := func() string { return strings.TrimSpace(s.ok(strings.Fields(get + "jsonpath={.spec.count}")...)) }
	for _, command := range []string{scale, "apply -f group.yaml", `patch node-group prod-worker -t prod -p {"spec":{"count":0}}`} {
		if r := s.onTerminal("n\n", command); r.code != 1 || !strings.Contains(r.err, "wipe Machine prod/prod-worker-0") || count() != "1" {
			t.Errorf("%s: %+v", command, r)
		}
	}
	if r := s.onTerminal("yes\n", scale); r.code != 0 || count() != "0" {
		t.Errorf("confirmed: %+v", r)
	}
	if r := s.onTerminal("", "label tenant prod a=b"); r.code != 0 || r.err != "" {
		t.Errorf("a harmless update: %+v", r)
	}
}

func TestScaleDownAsksAgainIfItsChoiceChanges(t *testing.T) {
	s := newShell(t)
	s.populate()
	var previews atomic.Int32
	s.intercept("PATCH /api/v1/tenants/prod/node-groups/prod-worker", func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		wipe := meta.Consequence{Effect: meta.EffectWipe, Kind: "Machine", Name: fmt.Sprint("m", previews.Add(1))}
		_ = json.NewEncoder(w).Encode(meta.Object{DryRun: &meta.DryRun{Consequences: []meta.Consequence{wipe}}})
	})
	r := s.onTerminal("y\nn\n", `patch node-group prod-worker -t prod -p {"spec":{"count":0}}`)
	if r.code != 1 || !strings.Contains(r.err, "wipe Machine m2") {
		t.Errorf("want a second question: %+v", r)
	}
}

func TestDecliningStopsTheCommand(t *testing.T) {
	s := newShell(t)
	s.ok("create", "tenant", "a")
	s.ok("create", "tenant", "b")
	s.intercept("PATCH /api/v1/tenants/a", func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		wipe := meta.Consequence{Effect: meta.EffectWipe, Kind: "Machine", Name: "m1"}
		_ = json.NewEncoder(w).Encode(meta.Object{DryRun: &meta.DryRun{Consequences: []meta.Consequence{wipe}}})
	})
	r := s.onTerminal("n\n", `patch tenants a b -p {"metadata":{"labels":{"x":"y"}}}`)
	if r.code != 1 || !strings.Contains(r.err, "[y/N]") || r.out != "" {
		t.Errorf("want b to be left alone: %+v", r)
	}
}

func TestRedirectedPromptIsVisibleAndInterruptible(t *testing.T) {
	s := newShell(t)
	s.ok("create", "tenant", "a")
	keyboard, tty := s.terminal()
	s.input = tty
	stderr, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	must(t, err)
	defer stderr.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	go func() {
		defer interrupt()
		_, _ = bufio.NewReader(keyboard).ReadString(']') // the end of "[y/N]"
	}()
	if code := s.execute(ctx, io.Discard, stderr, []string{"delete", "tenant", "a"}); code != 130 {
		t.Errorf("exit status %d, want 130", code)
	}
}

func TestDeleteAsksAboutPipedManifests(t *testing.T) {
	s := newShell(t)
	s.ok("create", "tenant", "a")
	s.stdin = s.ok("get", "tenant", "a", "-o", "yaml")
	keyboard, tty := s.terminal()
	for _, answer := range []string{"n", "y"} {
		_, err := fmt.Fprintln(keyboard, answer)
		must(t, err)
		s.execute(t.Context(), io.Discard, tty, []string{"delete", "-f", "-", "--wait=false"})
		if got := s.deleting("tenant", "a"); got != (answer == "y") {
			t.Fatalf("answer %q: deleting = %t", answer, got)
		}
	}
}

func TestEnforceAsksAndRespectsProtection(t *testing.T) {
	s := newShell(t)
	s.populate()
	wipe := meta.Consequence{Effect: meta.EffectWipe, Kind: "Machine", Parent: "prod", Name: worker, DisplayName: "prod-worker-0"}
	servertest.Put(t, s.server, differences.Type, "tenant-prod", func(d *differences.Difference) {
		d.Status.Finding = meta.Finding{
			Object: meta.ObjectReference{Kind: "Tenant", Name: "prod"}, Type: meta.DifferenceChanged,
			Accept: meta.Outcome{Refusal: "the cluster is gone"}, Enforce: meta.Outcome{Consequences: []meta.Consequence{wipe}},
		}
	})
	resolution := func() string {
		return strings.TrimSpace(s.ok("get", "difference", "tenant-prod", "-o", "jsonpath={.spec.resolution}"))
	}
	has(t, s.fails("patch", "difference", "tenant-prod", "-p", `{"spec":{"resolution":"Accept"}}`), "spec.resolution", "the cluster is gone")
	if r := s.onTerminal("n\n", "enforce --all"); r.code != 1 || !strings.Contains(r.out, wipe.String()) || resolution() != "" {
		t.Errorf("declined: %+v", r)
	}
	s.ok("annotate", "machine", worker, meta.AnnotationProtected+"=true")
	has(t, s.fails("enforce", "--all"), "prod-worker-0 is protected")
	s.ok("annotate", "machine", worker, meta.AnnotationProtected+"-")
	if r := s.onTerminal("y\n", "enforce --all --wait=false"); r.code != 0 || resolution() != "Enforce" {
		t.Errorf("confirmed: %+v", r)
	}
}

func TestSelectionsAskOnATerminal(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.ok("create", "node", "edge")
	s.takeRequests()
	for command, object := range map[string]string{"drain nodes --all": "node/edge", "restart machines --all -t prod": "prod-worker-0"} {
		has(t, s.onTerminal("n\n", command).err, object, "not confirmed")
	}
	s.assertNoWrites()
	for command, answer := range map[string]string{"drain nodes --all": "y\n", "drain nodes --all -y": "", "drain node edge": "", "uncordon nodes --all": ""} {
		if r := s.onTerminal(answer, command); r.code != 0 {
			t.Errorf("%s: %+v", command, r)
		}
	}
}

func TestNamedVMOfTenantAsksOnATerminal(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.okLine("create vm owned --image debian --labels rezuscloud.io/tenant=lab")
		s.okLine("create vm web --image debian")
		s.takeRequests()
		for _, command := range []string{"restart vm", "pause vm", "stop vm web", "resize vm --cpus 2", "migrate vm"} {
			has(t, s.onTerminal("n\n", command+" owned").err, "owned: it belongs to tenant lab", "not confirmed")
		}
		s.assertNoWrites()
		for command, answer := range map[string]string{"stop vm owned": "y\n", "stop vm owned -y": "", "stop vm web": "", "start vm owned": ""} {
			has(t, s.onTerminal(answer, command).out, "requested")
		}
	})
}
