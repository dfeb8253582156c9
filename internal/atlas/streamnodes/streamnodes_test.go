package streamnodes

import (
	"bytes"
	"compress/gzip"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"io"
	"maps"
	"mime"
	"mime/multipart"
	"net/mail"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/deploy/systemd"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// storedNodes has the token as its spec, and whether it has enrolled as its status.
var storedNodes = store.Type[nodeSpec, nodeStatus]{Kind: store.Kind{Name: "node"}}

type (
	nodeSpec   struct{ Token string }
	nodeStatus struct{ Enrolled bool }
	storedNode = store.Resource[nodeSpec, nodeStatus]
	fakeNodes  struct{}
)

func (fakeNodes) Kind() string { return storedNodes.Kind.Name }

func (fakeNodes) Get(r store.Reader, name string) (*Node, error) {
	n, err := storedNodes.Get(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	return &Node{Metadata: n.Metadata, Enrolled: n.Status.Enrolled}, err
}

func (fakeNodes) Create(tx store.Tx, name, token string) error {
	return storedNodes.Create(tx, &storedNode{Name: name, Spec: nodeSpec{token}})
}

func (fakeNodes) SetMetadata(tx store.Tx, name string, labels, annotations map[string]string) error {
	n, err := storedNodes.Get(tx, name)
	if err != nil {
		return err
	}
	n.Labels, n.Annotations = labels, annotations
	return storedNodes.Update(tx, n)
}

func (fakeNodes) Delete(tx store.Tx, name string) error {
	_, err := tx.Delete(storedNodes.Kind.Name, name, 0)
	return err
}

type fixture struct {
	*atlastest.Region
	t       *testing.T
	service *Service
	host    *atlas.Host
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newFixture(t *testing.T) *fixture {
	self, err := os.Executable()
	check(t, err)
	f := &fixture{Region: atlastest.NewRegion(t, storedNodes.Kind), t: t, host: &atlas.Host{}}
	f.service = &Service{Store: f.Store, Nodes: fakeNodes{}, Key: []byte("key"), Agent: self}
	f.host.Status.Registration = atlasv1.Registration{
		ServerURL: "https://192.0.2.1:8080", Address: netip.MustParseAddr("192.0.2.11"), Architecture: runtime.GOARCH,
	}
	return f
}

func (f *fixture) addVM() *atlas.VM {
	return f.AddVM("web", "", func(vm *atlas.VM) {
		vm.Spec.StreamNode, vm.Labels, vm.Finalizers = true, map[string]string{"site": "a", "tier": "edge"}, nil
	})
}

func (f *fixture) deleteVM() {
	f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.VMs.Kind.Name, "web", 0); return err })
}

func (f *fixture) userData(vm *atlas.VM) string {
	f.t.Helper()
	data, err := f.service.UserData(f.t.Context(), vm, f.host)
	check(f.t, err)
	return string(data)
}

func (f *fixture) node() *storedNode {
	synctest.Wait()
	return atlastest.Get(f.Region, storedNodes, "web")
}

func (f *fixture) wantEnrolled(reason string) {
	f.t.Helper()
	synctest.Wait()
	c := meta.FindCondition(atlastest.Get(f.Region, atlas.VMs, "web").Status.Conditions, atlasv1.ConditionEnrolled)
	if c == nil || c.Reason != reason || (c.Status == meta.ConditionTrue) != (reason == "Enrolled") {
		f.t.Fatalf("Enrolled = %+v, want reason %s", c, reason)
	}
}

func TestNodeFollowsItsVM(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		stop := f.Run(f.service.Add)
		vm := f.addVM()
		first := f.userData(vm)
		f.wantEnrolled("WaitingForAgent")
		revision := f.Revision()
		if f.userData(vm) != first || !strings.Contains(first, f.node().Spec.Token) || f.Revision() != revision {
			t.Fatal("a repeated create must get the same token and write nothing")
		}

		atlastest.Edit(f.Region, storedNodes, "web", func(n *storedNode) { n.Status.Enrolled, n.Labels["own"] = true, "x" })
		f.wantEnrolled("Enrolled")
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Labels = map[string]string{"site": "b"} })
		if got, want := f.node().Labels, (map[string]string{"site": "b", "own": "x"}); !maps.Equal(got, want) {
			t.Errorf("labels = %v, want %v", got, want)
		}

		stop()
		f.deleteVM()
		f.Run(f.service.Add)
		if f.node() != nil {
			t.Error("the node outlived a VM that was deleted while the controller was down")
		}
		if _, err := f.service.UserData(t.Context(), vm, f.host); err == nil || f.node() != nil {
			t.Errorf("a deleted VM got a node; error = %v", err)
		}
	})
}

func TestDeletedNodeStaysDeleted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.Run(f.service.Add)
		f.userData(f.addVM())
		f.wantEnrolled("WaitingForAgent")
		f.Update(func(tx store.Tx) error { return fakeNodes{}.Delete(tx, "web") })
		f.wantEnrolled("NodeDeleted")
	})
}

func TestVMOfTheSameNameGetsANewNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.userData(f.addVM())
		old := f.node()
		f.deleteVM()
		f.userData(f.addVM())
		if n := f.node(); n.UID == old.UID || n.Spec == old.Spec {
			t.Errorf("node %+v was reused", n)
		}
	})
}

func TestRestoredVMGetsANewNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.userData(f.addVM())
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Annotations = map[string]string{atlasv1.AnnotationID: "restored"} })
		data := f.userData(atlastest.Get(f.Region, atlas.VMs, "web"))
		if !strings.Contains(data, f.node().Spec.Token) {
			t.Error("the node does not accept the guest's token")
		}
	})
}

func TestForeignNodeIsLeftAlone(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.Run(f.service.Add)
		f.Update(func(tx store.Tx) error { return fakeNodes{}.Create(tx, "web", "foreign") })
		before, vm := f.node(), f.addVM()
		f.View(func(r store.Reader) error {
			errs, err := f.service.Admit(r, vm)
			if len(errs) != 1 {
				t.Errorf("Admit = %v", errs)
			}
			return err
		})
		if _, err := f.service.UserData(t.Context(), vm, f.host); err == nil || !strings.Contains(err.Error(), "freehold delete node web") {
			t.Errorf("error = %v", err)
		}
		f.deleteVM()
		if after := f.node(); after == nil || after.Revision != before.Revision {
			t.Errorf("the node changed to %+v", after)
		}
	})
}

func TestUserDataSaysWhatIsMissing(t *testing.T) {
	for want, change := range map[string]func(*Service, *atlasv1.Registration){
		"--agent-binary":     func(s *Service, _ *atlasv1.Registration) { s.Agent += ".missing" },
		"it is built for":    func(_ *Service, r *atlasv1.Registration) { r.Architecture = "other" },
		"a loopback address": func(_ *Service, r *atlasv1.Registration) { r.ServerURL = "https://127.0.0.1:8080" },
		"invalid server URL": func(_ *Service, r *atlasv1.Registration) { r.ServerURL += "/\nEND" },
	} {
		f := newFixture(t)
		change(f.service, &f.host.Status.Registration)
		if _, err := f.service.UserData(t.Context(), f.addVM(), f.host); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error = %v, want one with %q", err, want)
		}
	}
}

// leaves returns the decoded parts of a MIME entity, depth first.
func leaves(t *testing.T, header interface{ Get(string) string }, body io.Reader) (all []string) {
	if _, params, _ := mime.ParseMediaType(header.Get("Content-Type")); params["boundary"] != "" {
		for parts := multipart.NewReader(body, params["boundary"]); ; {
			part, err := parts.NextPart()
			if errors.Is(err, io.EOF) {
				return all
			}
			check(t, err)
			all = append(all, leaves(t, part.Header, part)...)
		}
	}
	if header.Get("Content-Transfer-Encoding") == "base64" {
		body = base64.NewDecoder(base64.StdEncoding, body)
	}
	data, err := io.ReadAll(body)
	check(t, err)
	return []string{string(data)}
}

func gzipBase64(text string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = io.WriteString(w, text)
	_ = w.Close()
	return base64.StdEncoding.EncodeToString(b.Bytes())
}

const (
	cloudConfig = "#cloud-config\nruncmd: [echo grüß dich]\n"
	ownMIME     = "Content-Type: multipart/mixed; boundary=b\nMIME-Version: 1.0\n\n--b\nContent-Type: text/x-shellscript\n\n#!/bin/sh\n--b--\n"
)

func TestUserDataKeepsTheUsersOwn(t *testing.T) {
	large := cloudConfig + strings.Repeat("#\n", 32000)
	for name, c := range map[string]struct {
		spec atlasv1.VirtualMachineSpec
		want string
	}{
		"none":         {},
		"cloud-config": {atlasv1.VirtualMachineSpec{UserData: cloudConfig}, cloudConfig},
		"gzip":         {atlasv1.VirtualMachineSpec{UserDataBase64: gzipBase64(cloudConfig)}, cloudConfig},
		"MIME":         {atlasv1.VirtualMachineSpec{UserData: ownMIME}, "#!/bin/sh"},
		"large":        {atlasv1.VirtualMachineSpec{UserData: large}, large},
	} {
		t.Run(name, func(t *testing.T) {
			data, err := userData(&c.spec, install{Token: "secret"})
			check(t, err)
			if len(data) > metalv1.MaxUserData {
				t.Errorf("%d bytes", len(data))
			}
			data, err = ownUserData(&atlasv1.VirtualMachineSpec{UserDataBase64: base64.StdEncoding.EncodeToString(data)})
			check(t, err)
			message, err := mail.ReadMessage(bytes.NewReader(data))
			check(t, err)
			parts := leaves(t, message.Header, message.Body)
			if last := len(parts) - 1; strings.Join(parts[:last], "|") != c.want || !strings.Contains(parts[last], "'secret'") {
				t.Errorf("parts = %.200q", parts)
			}
		})
	}
}

func TestOversizedUserDataIsRejected(t *testing.T) {
	noise := make([]byte, metalv1.MaxUserData)
	_, _ = rand.Read(noise)
	for _, encoded := range []string{base64.StdEncoding.EncodeToString(noise), gzipBase64(strings.Repeat("#", maxExpanded+1))} {
		if _, err := userData(&atlasv1.VirtualMachineSpec{UserDataBase64: encoded}, install{}); err == nil {
			t.Error("no error")
		}
	}
}

func TestInstallerUsesThePackagedUnit(t *testing.T) {
	data, err := userData(&atlasv1.VirtualMachineSpec{}, install{})
	check(t, err)
	for _, file := range []string{systemd.AgentUnit, systemd.AgentUser, systemd.StreamNodeDropIn} {
		if !strings.Contains(string(data), "<<'END'\n"+file+"END\n") {
			t.Errorf("the installer does not write this file verbatim:\n%s", file)
		}
	}
}
