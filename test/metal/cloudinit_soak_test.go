//go:build integration && soak

//soak:part guests

package metal

import (
	"bytes"
	"compress/gzip"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// stockBootTimeout covers an emulated boot of Debian on a busy machine.
const stockBootTimeout = 15 * time.Minute

// stockUserData renames the default user, and lets the test hold a freeze with the file /run/hold.
const stockUserData = `#cloud-config
user: {name: ada}
users: [default, {name: bob, ssh_redirect_user: true}]
write_files:
  - path: /etc/qemu/qemu-ga.conf
    content: "[general]\nfsfreeze-hook=/etc/qemu/hook\n"
  - path: /etc/qemu/hook
    permissions: "0755"
    content: "#!/bin/sh\necho $1 >>/run/freezes\nwhile [ -e /run/hold ]; do sleep 1; done\n"
`

// loginKey is an SSH key. line ends in a newline, like a .pub file.
type loginKey struct {
	ssh.Signer
	line string
}

func newLoginKey(t *testing.T) loginKey {
	_, private, _ := ed25519.GenerateKey(nil)
	s, err := ssh.NewSignerFromKey(private)
	pathtest.Must(t, err)
	return loginKey{s, string(ssh.MarshalAuthorizedKey(s.PublicKey()))}
}

// cloudInitVM is a VM with the stock Debian guest. key logs in as its default user.
type cloudInitVM struct {
	*host
	id, public string
	key        loginKey
}

func (v *cloudInitVM) ssh(user string, key loginKey, command string) (string, error) {
	conn, err := v.region.outside.dial(v.t.Context(), "tcp", v.public+":22")
	if err != nil {
		return "", err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(wait.Timeout))
	c, channels, requests, err := ssh.NewClientConn(conn, v.public, &ssh.ClientConfig{
		User: user, Auth: []ssh.AuthMethod{ssh.PublicKeys(key)}, HostKeyCallback: ssh.InsecureIgnoreHostKey(),
	})
	if err != nil {
		return "", err
	}
	session, err := ssh.NewClient(c, channels, requests).NewSession()
	if err != nil {
		return "", err
	}
	session.Stdin = strings.NewReader(command)
	output, err := session.CombinedOutput("sudo sh -e 2>&1")
	return strings.TrimSpace(string(output)), err
}

// run runs a script as root, and retries until it succeeds.
func (v *cloudInitVM) run(script string) (output string) {
	v.t.Helper()
	wait.Within(v.t, stockBootTimeout, script, func() (string, bool) {
		var err error
		if output, err = v.ssh("ada", v.key, script); err != nil {
			<-time.After(3 * time.Second) // a login is expensive under emulation
		}
		return fmt.Sprint(output, " ", err), err == nil
	})
	return output
}

func (v *cloudInitVM) waitBooted() {
	v.t.Helper()
	v.run("test -e /run/cloud-init/result.json")
	if result := v.run("cat /run/cloud-init/result.json"); !strings.Contains(result, `"errors": []`) {
		v.t.Fatalf("cloud-init failed: %s", result)
	}
	if o := v.waitConverged(v.id).Observed; o.SSHKeysPending || o.RestartRequired {
		v.t.Errorf("after the boot: %s", toJSON(o))
	}
}

// replaceKey gives the VM a new key and returns the old one.
func (v *cloudInitVM) replaceKey(t *testing.T) (old loginKey) {
	old, v.key = v.key, newLoginKey(t)
	a, err := v.try(http.MethodPut, vmPath(v.id)+"/ssh-keys", metalv1.SSHKeys{SSHKeys: []string{v.key.line}})
	if err != nil || a.Status >= 300 {
		t.Fatalf("replace the keys: %+v, %v", a, err)
	}
	return old
}

// checkKeys checks that old is rejected for every account, and that root and bob redirect the current key.
func (v *cloudInitVM) checkKeys(old loginKey) {
	v.t.Helper()
	for _, user := range []string{"ada", "bob", "root"} {
		if output, err := v.ssh(user, old, ""); err == nil || !strings.Contains(err.Error(), "unable to authenticate") {
			v.t.Errorf("the old key for %s: %q, %v", user, output, err)
		}
	}
	guarded := `grep -h 'Please login as the user ."ada.*` + strings.TrimSpace(v.key.line) + `' ~root/.ssh/* ~bob/.ssh/* | wc -l`
	if v.run(guarded) != "2" || v.run("stat -c '%U %a' ~ada/.ssh/authorized_keys") != "ada 600" {
		v.t.Errorf("key files:\n%s", v.run("ls -l ~root/.ssh /home/*/.ssh; tail ~root/.ssh/* /home/*/.ssh/*"))
	}
}

// TestCloudInitGuest boots Debian three times: a new VM, that VM without its agent, and a clone.
func TestCloudInitGuest(t *testing.T) {
	dir := proctest.Tool(t, "debian-guest")
	r := newRegion(t)
	r.images = newImageServer(t, r.outside, dir)
	h := r.newHost()
	v := &cloudInitVM{host: h, id: "0000-00-00", public: public(1), key: newLoginKey(t)}
	var userData bytes.Buffer
	z := gzip.NewWriter(&userData)
	_, err := z.Write([]byte(stockUserData))
	pathtest.Must(t, err, z.Close())
	spec := h.spec(v.public)
	spec.MemoryMiB, spec.DiskMiB, spec.Network.MeshIPv4 = 768, 2048, optionalAddr("100.64.1.10")
	spec.SSHKeys, spec.UserDataBase64 = []string{v.key.line}, base64.StdEncoding.EncodeToString(userData.Bytes())
	h.create(v.id, spec)
	v.waitBooted()

	t.Log("Metadata and console sessions leave the key files alone.")
	byHand := newLoginKey(t)
	const identity, keyFiles = "cat /etc/ssh/ssh_host_*.pub", "grep -h . ~root/.ssh/* /home/*/.ssh/*"
	v.run("printf '" + byHand.line + "' | tee -a ~root/.ssh/authorized_keys ~ada/.ssh/authorized_keys")
	hostKey, before := v.run(identity), v.run(keyFiles)
	metadata := map[string]string{"date": "0000-00-00", "<<": "=", "0b_": "a\u0085b\x7f😀\n", "no": "1:30"}
	h.call(http.StatusAccepted, http.MethodPut, vmPath(v.id)+"/metadata", metalv1.Metadata{Metadata: metadata})
	h.waitConverged(v.id)
	atlas := newSigner(t, "atlas")
	h.trust(atlas)
	shell := h.attach(atlas, v.id, "ssh")
	shell.echo("console")
	_ = shell.conn.CloseNow()
	wait.Until(t, "the key files are as before", func() (string, bool) { now := v.run(keyFiles); return now, now == before })

	t.Log("The agent revokes a replaced key.")
	old := v.replaceKey(t)
	h.waitConverged(v.id)
	v.checkKeys(old)

	t.Log("The guest thaws although metald is killed during the freeze.")
	v.run("touch /run/hold")
	requested := make(chan struct{})
	go func() {
		defer close(requested)
		_, _ = h.try(http.MethodPost, vmPath(v.id)+"/snapshots", nil)
	}()
	v.run("test -s /run/freezes")
	h.kill()
	<-requested
	v.run("rm -f /run/hold")
	v.run("grep thaw /run/freezes; touch /thawed; sync")
	h.start()
	h.waitConverged(v.id)

	t.Log("A snapshot has unsynced writes.")
	v.run("echo unsynced >/written")
	snapshot := h.call(http.StatusCreated, http.MethodPost, vmPath(v.id)+"/snapshots", nil)
	if snapshot.Field("frozen") != true {
		t.Errorf("snapshot: %s", snapshot.Body)
	}

	t.Log("Without an agent, a shell opens, and keys and the mesh address change at the next start.")
	v.run("systemctl mask --now qemu-guest-agent")
	shell = h.attach(atlas, v.id, "ssh")
	shell.echo("agentless")
	_ = shell.conn.CloseNow()
	sourceKey := v.replaceKey(t)
	spec.Network.MeshIPv4 = optionalAddr("100.64.1.11")
	h.must(h.atlas().SetNetwork(t.Context(), v.id, spec.Network))
	waiting := h.until(v.id, "ready", func(m *metalv1.VM) bool { return m.Observed.RestartRequired && m.Observed.Phase == metalv1.PhaseReady })
	if !waiting.Observed.SSHKeysPending || waiting.Observed.Generation == waiting.Desired.Generation {
		t.Errorf("undelivered keys do not show: %s", toJSON(waiting))
	}
	if _, err := v.ssh("ada", sourceKey, "sync"); err != nil {
		t.Fatal(err)
	}
	h.setPower(v.id, metalv1.PowerStopped)
	h.waitConverged(v.id)
	v.replaceKey(t)
	h.setPower(v.id, metalv1.PowerRunning)
	v.waitBooted()
	v.checkKeys(sourceKey)
	for _, user := range []string{"ada", "root"} {
		if _, err := v.ssh(user, byHand, ""); err != nil {
			t.Errorf("the hand-added key of %s: %v", user, err)
		}
	}
	if got := v.run("ip -4 -o address"); !strings.Contains(got, "100.64.1.11") || strings.Contains(got, "100.64.1.10") {
		t.Errorf("addresses:\n%s", got)
	}
	var read map[string]string
	pathtest.Must(t, json.Unmarshal([]byte(v.run("cloud-init query ds.meta_data.metadata")), &read))
	if !maps.Equal(read, metadata) || v.run(identity) != hostKey {
		t.Errorf("cloud-init read the metadata %q; host key %s, was %s", read, v.run(identity), hostKey)
	}
	h.call(http.StatusAccepted, http.MethodDelete, vmPath(v.id), nil)
	h.waitDeleted(v.id)

	t.Log("A clone has the file, but not the key of its source.")
	id := snapshot.Text("id")
	staged := wait.Within(t, stockBootTimeout, "the snapshot is staged", func() (*metalv1.Snapshot, bool) {
		s, err := h.atlas().GetSnapshot(t.Context(), id)
		return s, err == nil && s.Artifacts[0].SHA256 != ""
	})
	l := r.outside.listen(t, outside4+":0")
	serve(t, l, http.FileServer(http.Dir(filepath.Join(h.base, "snapshots", id))))
	clone := &cloudInitVM{host: h, id: "clone", public: public(2), key: newLoginKey(t)}
	spec.Image.Ref, spec.Image.RootFS = "clone@1", &metalv1.ImageSource{URL: "http://" + l.Addr().String() + "/rootfs.zst", SHA256: staged.Artifacts[0].SHA256}
	spec.SSHKeys, spec.Network.PublicIPv4 = []string{clone.key.line}, optionalAddr(clone.public)
	h.create(clone.id, spec)
	clone.waitBooted()
	clone.checkKeys(sourceKey)
	if got := clone.run("cat /written || true"); got != "unsynced" {
		t.Errorf("the clone's file: %q", got)
	}
	h.call(http.StatusNoContent, http.MethodDelete, "/v1/snapshots/"+id, nil)
}
