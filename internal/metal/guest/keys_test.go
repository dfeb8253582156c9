package guest_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

const (
	guard                    = `command="echo 'log in as \"debian\"';exit 142"`
	oldKey, nextKey, handKey = "ssh-ed25519 AAAAold old", "ssh-rsa AAAAnew== it's $(new) é", "ssh-ed25519 AAAAold2 own"

	rootFile, debianFile, bobFile = "root/.ssh/authorized_keys", "debian/.ssh/authorized_keys", "bob/.ssh/authorized_keys2"
)

// guestRoot is the root directory of a guest with the accounts root, debian and bob. Its cloud-init
// provisions the first two.
type guestRoot struct {
	t   *testing.T
	dir string
}

func newGuestRoot(t *testing.T) guestRoot {
	g := guestRoot{t, t.TempDir()}
	passwd := ""
	for _, name := range []string{"root", "debian", "bob"} {
		passwd += fmt.Sprintf("%s:x:%d:%d::%s:/bin/sh\n", name, os.Getuid(), os.Getgid(), filepath.Join(g.dir, name))
		g.write(name+"/.profile", "")
	}
	g.write("etc/passwd", passwd)
	g.write("var/lib/cloud/instance", "")
	g.write("bin/cloud-init", "#!/bin/sh "+filepath.Join(g.dir, "bin/python")+"\n")
	g.write("bin/python", "cat <<'END'\ndebian\nroot "+guard+"\nEND\n")
	return g
}

func (g guestRoot) write(name, content string) {
	g.t.Helper()
	path := filepath.Join(g.dir, name)
	pathtest.Must(g.t, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o700))
}

func (g guestRoot) expect(name string, lines ...string) {
	g.t.Helper()
	got, _ := os.ReadFile(filepath.Join(g.dir, name))
	if want := strings.Join(append(lines, ""), "\n"); string(got) != want {
		g.t.Errorf("%s:\n%s\nwant:\n%s", name, got, want)
	}
}

func (g guestRoot) run(script string) error {
	cmd := exec.CommandContext(timeoutContext(g.t), "/bin/sh")
	cmd.WaitDelay = time.Second
	cmd.Env = []string{"FREEHOLD_TEST_ROOT=" + g.dir, "PATH=" + filepath.Join(g.dir, "bin") + ":" + os.Getenv("PATH")}
	cmd.Stdin = strings.NewReader(script)
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, output)
	}
	return nil
}

// bootHook returns the script that cloud-init finds in the seed of data.
func bootHook(t *testing.T, data vm.GuestData) string {
	t.Helper()
	_, path := writeSeed(t, data)
	var parts []struct{ Content string }
	pathtest.Must(t, yaml.Unmarshal([]byte(readSeed(t, path)["vendor-data"]), &parts))
	return parts[len(parts)-1].Content
}

func (g guestRoot) boot(data vm.GuestData) {
	g.t.Helper()
	pathtest.Must(g.t, g.run(bootHook(g.t, data)))
}

func TestKeyScriptTouchesOnlyOurKeys(t *testing.T) {
	g := newGuestRoot(t)
	g.boot(newKeys(0, oldKey))
	g.expect(rootFile, guard+" "+oldKey)
	g.expect(debianFile, oldKey)
	g.write(debianFile, "# "+oldKey+"\n"+oldKey+"\n\n"+handKey)
	g.write(bobFile, `from="10.0.0.1",command="a b" ssh-ed25519 AAAAold`+"\r\n"+handKey+"\n")

	g.boot(newKeys(2, "no-pty "+nextKey))
	g.boot(newKeys(0, oldKey)) // a reboot with the first seed
	g.expect(rootFile, guard+" "+nextKey)
	g.expect(debianFile, "# "+oldKey, "", handKey, "no-pty "+nextKey)
	g.expect(bobFile, handKey)
	g.expect("bob/.ssh/authorized_keys")

	// A revoked key is no longer ours, and an empty list does not lose track of the accounts.
	g.write(bobFile, oldKey+"\n")
	g.boot(newKeys(3))
	g.expect(rootFile)
	g.boot(newKeys(4, nextKey))
	g.expect(rootFile, guard+" "+nextKey)
	g.expect(bobFile, oldKey)

	// A VM restored under the same ID starts its generations again.
	restored := newKeys(0, handKey)
	restored.RecordUID = "other"
	g.boot(restored)
	g.expect(rootFile, guard+" "+handKey)
}

func TestKeyScriptInGuestThatNeverRanIt(t *testing.T) {
	g := newGuestRoot(t)
	pathtest.Must(t, os.Remove(filepath.Join(g.dir, "var/lib/cloud/instance"))) // no cloud-init
	g.write("etc/ssh/sshd_config.d/keys.conf", "AuthorizedKeysFile "+g.dir+"/keys/%u\n")
	g.write("keys/root", oldKey+"\n"+handKey+"\n")
	g.write(debianFile, oldKey+"\n")
	data := newKeys(2, nextKey)
	data.FormerSSHKeys = []string{oldKey}
	g.boot(data)
	g.expect("keys/root", handKey, nextKey)
	g.expect(debianFile)
}

func TestKeyScriptRevokesDespiteFailure(t *testing.T) {
	g := newGuestRoot(t)
	g.boot(newKeys(0, oldKey))
	obstacle := rootFile + ".freehold"
	g.write(obstacle+"/file", "")
	if g.run(bootHook(t, newKeys(2, nextKey))) == nil {
		t.Error("the script succeeded without updating root's keys")
	}
	g.expect(debianFile, nextKey)
	pathtest.Must(t, os.RemoveAll(filepath.Join(g.dir, obstacle)))
	g.boot(newKeys(3, handKey))
	g.expect(rootFile, guard+" "+handKey)
	g.expect(debianFile, handKey)
}

// cloud-init would add the keys of the seed after the agent had revoked them.
func TestKeyScriptWaitsForCloudInit(t *testing.T) {
	g := newGuestRoot(t)
	g.write("run/cloud-init/status.json", `{"stage": "init"}`)
	guests, base := newGuests(t)
	agent := startAgent(t, base)
	agent.exec = func(script string) bool {
		if g.run(script) == nil {
			t.Error("the script succeeded during provisioning")
		}
		g.expect(debianFile)
		g.write("run/cloud-init/status.json", `{"stage": "modules-final"}`)
		return g.run(script) == nil
	}
	agent.run()
	if !guests.InstallKeys(timeoutContext(t), newKeys(2, handKey)) {
		t.Error("the keys are not installed")
	}
	g.expect(debianFile, handKey)
}

// After "cloud-init clean" and a reboot, cloud-init would install the keys of the old seed again.
func TestKeyScriptDisablesKeysOfOutdatedSeed(t *testing.T) {
	g := newGuestRoot(t)
	const config, detected = "run/cloud-init/cloud.cfg", "datasource_list: [NoCloud]"
	g.write(config, detected+"\n")
	g.boot(newKeys(0, oldKey))
	g.boot(newKeys(2, nextKey))
	g.boot(newKeys(2, nextKey))
	g.expect(config, detected)
	g.boot(newKeys(0, oldKey))
	g.expect(config, detected, "allow_public_ssh_keys: false")
}

func TestKeyScriptIgnoresKeysInOptionsAndComments(t *testing.T) {
	g := newGuestRoot(t)
	const mention = `command="echo \" ssh-ed25519 AAAAold x",no-pty `
	g.boot(newKeys(0, mention+nextKey, oldKey))
	g.expect(rootFile, guard+" "+nextKey, guard+" "+oldKey)
	g.write(bobFile, "\t"+nextKey+"\nrsa-sha2-256\tAAAAnew==\n"+mention+handKey+" "+oldKey+"\n")
	g.boot(newKeys(2))
	g.expect(rootFile)
	g.expect(debianFile)
	g.expect(bobFile, mention+handKey+" "+oldKey)
}

func TestKeyScriptAddsNoKeysToFilesOfMatchBlocks(t *testing.T) {
	g := newGuestRoot(t)
	g.boot(newKeys(0, oldKey))
	g.write("etc/ssh/sshd_config", "Match User bob\n\tAuthorizedKeysFile=.ssh/other\n")
	g.write("bob/.ssh/other", oldKey+"\n")
	g.boot(newKeys(2, nextKey))
	g.expect("bob/.ssh/other")
	g.expect(debianFile, nextKey)
}

// An account without sudo must not gain root's, or block the script, by replacing its own files.
func TestKeyScriptDistrustsAccounts(t *testing.T) {
	for name, replace := range map[string]func(dir string) error{
		"link to root's directory": func(dir string) error {
			return errors.Join(os.RemoveAll(dir), os.Symlink("../root/.ssh", dir))
		},
		"named pipe": func(dir string) error {
			file := filepath.Join(dir, "authorized_keys")
			return errors.Join(os.Remove(file), syscall.Mkfifo(file, 0o600))
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newGuestRoot(t)
			g.boot(newKeys(0, oldKey))
			g.write("etc/passwd", fmt.Sprintf("root:x:%d:0::%s/root:\ndebian:x:%d:0::%[2]s/debian:\n", os.Getuid(), g.dir, os.Getuid()+1))
			pathtest.Must(t, replace(filepath.Join(g.dir, "debian/.ssh")))
			if err := g.run(bootHook(t, newKeys(2, nextKey))); err == nil || !strings.Contains(err.Error(), debianFile) {
				t.Errorf("the script does not name the file: %v", err)
			}
			g.expect(rootFile, guard+" "+nextKey)
		})
	}
}

// The confirmation can take an hour, and must hold up neither cloud-init nor the next run.
func TestKeyScriptConfirmsInBackground(t *testing.T) {
	g := newGuestRoot(t)
	g.boot(newKeys(0, oldKey))
	pipe := filepath.Join(g.dir, "pipe")
	pathtest.Must(t, syscall.Mkfifo(pipe, 0o600))
	g.write("bin/python", `echo "$3" >"`+pipe+`"`) // blocks until the pipe is opened
	g.boot(newKeys(2, nextKey))
	g.boot(newKeys(0, oldKey))
	if got, err := exec.CommandContext(timeoutContext(t), "cat", pipe).Output(); string(got) != "2\n" {
		t.Errorf("confirmed %q, %v", got, err)
	}
}
