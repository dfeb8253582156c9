//go:build integration && soak

//soak:part hardware

package metal

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Parts of TPM 2.0 commands, in hexadecimal.
const (
	tpmDefineSpace = "0000012a"
	tpmWrite       = "00000137"
	tpmRead        = "0000014e"
	tpmOwner       = "40000001"
	tpmIndex       = "01500000"
	tpmNoPassword  = "00000009" + "40000009" + "0000000000"
	// tpmSpace describes three bytes that the owner can read and write.
	tpmSpace = "0000" + "000e" + tpmIndex + "000b" + "00020002" + "0000" + "0003"
)

// tpmRig has a VM with a TPM on host a.
type tpmRig struct {
	*pair
	spec metalv1.VMSpec
	key  loginKey
}

func newTPMRig(t *testing.T) *tpmRig { return tpmRigOn(t, newPair(t)) }

func tpmRigOn(t *testing.T, p *pair) *tpmRig {
	r := &tpmRig{pair: p, key: newLoginKey(t)}
	r.spec = r.a.spec(r.address)
	r.spec.SSHKeys = []string{r.key.line}
	r.spec.Devices.TPM = true
	return r
}

// run waits for the guest to boot, and runs a command in it.
func (r *tpmRig) run(command string, input []byte) []byte {
	r.t.Helper()
	var client *ssh.Client
	wait.Within(r.t, migrationTimeout, "the guest accepts a login", func() (error, bool) {
		conn, err := r.outside.dial(r.t.Context(), "tcp", r.address+":22")
		if err != nil {
			return err, false
		}
		conn.SetDeadline(time.Now().Add(wait.Timeout))
		c, channels, requests, err := ssh.NewClientConn(conn, r.address, &ssh.ClientConfig{
			User: "root", Auth: []ssh.AuthMethod{ssh.PublicKeys(r.key)}, HostKeyCallback: ssh.InsecureIgnoreHostKey(),
		})
		if err == nil {
			client = ssh.NewClient(c, channels, requests)
		}
		return err, err == nil
	})
	defer client.Close()
	session, err := client.NewSession()
	pathtest.Must(r.t, err)
	var stderr bytes.Buffer
	session.Stdin = bytes.NewReader(input)
	session.Stderr = &stderr
	output, err := session.Output(command)
	if err != nil {
		r.t.Fatalf("%s: %v: %s", command, err, &stderr)
	}
	return output
}

func (r *tpmRig) tryTPM(command string) []byte {
	r.t.Helper()
	request, err := hex.DecodeString(fmt.Sprintf("8002%08x%s", 6+len(command)/2, command))
	pathtest.Must(r.t, err)
	return r.run("sync; exec 3<>/dev/tpm0; dd obs=4096 >&3; dd bs=4096 count=1 <&3", request)
}

func (r *tpmRig) tpm(command string) []byte {
	r.t.Helper()
	response := r.tryTPM(command)
	if len(response) < 10 || !bytes.Equal(response[6:10], make([]byte, 4)) {
		r.t.Fatalf("the TPM answered %s with %x", command, response)
	}
	return response
}

// start creates the VM, and stores "one" in its TPM.
func (r *tpmRig) start() {
	r.t.Helper()
	r.a.create(migratingVM, r.spec)
	r.a.waitConverged(migratingVM)
	r.tpm(tpmDefineSpace + tpmOwner + tpmNoPassword + tpmSpace)
	r.store("one")
}

func (r *tpmRig) store(value string) {
	r.t.Helper()
	r.tpm(tpmWrite + tpmOwner + tpmIndex + tpmNoPassword + fmt.Sprintf("0003%x0000", value))
}

func (r *tpmRig) expect(value, after string) {
	r.t.Helper()
	if got := r.tpm(tpmRead + tpmOwner + tpmIndex + tpmNoPassword + "00030000"); !bytes.Contains(got, []byte(value)) {
		r.t.Fatalf("the TPM has %q after %s, want %q", got, after, value)
	}
	r.t.Log("the TPM has its value after", after)
}

func (r *tpmRig) move(mode metalv1.MigrationMode) {
	r.t.Helper()
	id := letters(8)
	r.b.migrate(id, from(r.a, mode), metalv1.MigrationReady)
	r.b.finish(id)
	r.a, r.b = r.b, r.a
	r.checkOwner(r.a)
}

func (r *tpmRig) power(state metalv1.PowerState) {
	r.t.Helper()
	r.a.setPower(migratingVM, state)
	r.a.waitConverged(migratingVM)
}

func (r *tpmRig) path(name string) string { return filepath.Join(r.a.base, "vms", migratingVM, name) }

func (r *tpmRig) expectFailedStart(message string) {
	r.t.Helper()
	r.a.setPower(migratingVM, metalv1.PowerRunning)
	r.a.until(migratingVM, "fails", func(v *metalv1.VM) bool {
		return v.Observed.State == metalv1.StateFailed && strings.Contains(toJSON(v.Observed.Error), message)
	})
}

func (r *tpmRig) expectError(message string) {
	r.t.Helper()
	r.a.until(migratingVM, "reports "+message, func(v *metalv1.VM) bool { return strings.Contains(toJSON(v.Observed.Error), message) })
}

// killTPM checks how swtpm is confined, kills it, and waits for the VM to start again.
func (r *tpmRig) killTPM() {
	r.t.Helper()
	pids := r.a.tpmProcesses()
	if len(pids) != 1 {
		r.t.Fatalf("swtpm processes = %v, want one", pids)
	}
	read := func(pid, name string) string {
		data, err := os.ReadFile(filepath.Join("/proc", pid, name))
		pathtest.Must(r.t, err)
		return string(data)
	}
	swtpm := pids[0]
	qemu := strings.Fields(read(swtpm, "stat"))[3]
	ownNetwork := strings.Count(read(swtpm, "net/dev"), ":") < strings.Count(read(qemu, "net/dev"), ":")
	if !ownNetwork || read(swtpm, "cgroup") != read(qemu, "cgroup") || strings.Contains(read(swtpm, "status"), "Uid:\t0") {
		r.t.Errorf("swtpm is not confined: %s%s%s", read(swtpm, "net/dev"), read(swtpm, "cgroup"), read(swtpm, "status"))
	}
	pid, _ := strconv.Atoi(swtpm)
	killedAt := time.Now()
	pathtest.Must(r.t, syscall.Kill(pid, syscall.SIGKILL))
	r.a.until(migratingVM, "starts again", func(v *metalv1.VM) bool { return v.Observed.StartedAt != nil && v.Observed.StartedAt.After(killedAt) })
}

func TestTPMSurvivesKillsAndMigrations(t *testing.T) {
	r := newTPMRig(t)
	r.start()
	r.a.kill()
	r.expect("one", "a kill of metald")
	r.a.start()

	swtpm, _ := strconv.Atoi(r.a.tpmProcesses()[0])
	pathtest.Must(t, syscall.Kill(swtpm, syscall.SIGSTOP))
	r.expectError("TPM does not respond")
	if m := r.b.migrate("hung", from(r.a, live), metalv1.MigrationFailed); m.Error.Reason != metalv1.ReasonUnsupportedHardware {
		t.Errorf("a live migration with a stopped TPM: %s", toJSON(m))
	}
	pathtest.Must(t, syscall.Kill(swtpm, syscall.SIGCONT))
	r.checkOwner(r.a)
	pathtest.Must(t, os.RemoveAll(r.path("tpm.next.state")))

	// The destination must store the state that arrives with the memory, because the file can be older.
	r.b.call(http.StatusAccepted, http.MethodPut, migrationPath("slow"), from(r.a, live))
	wait.NoError(t, "the source copies the state", func() error {
		_, err := os.Stat(r.path("tpm.next.state"))
		return err
	})
	r.b.send(syscall.SIGSTOP)
	r.store("mid")
	r.b.send(syscall.SIGCONT)
	r.b.waitMigration("slow", metalv1.MigrationReady)
	r.b.finish("slow")
	r.a, r.b = r.b, r.a
	pathtest.Must(t, os.Chmod(r.path(vm.TPMDir), 0o500))
	r.tryTPM(tpmWrite + tpmOwner + tpmIndex + tpmNoPassword + "0003ffffff0000")
	r.expectError("TPM has failed")
	r.killTPM()
	r.expect("mid", "a live migration, a failed write and a kill of swtpm")
	r.a.waitConverged(migratingVM)

	r.store("two")
	r.b.migrate("aborted", from(r.a, cold), metalv1.MigrationReady)
	r.b.abort("aborted")
	r.checkOwner(r.a)
	r.expect("two", "an aborted migration")
	r.move(cold)
	r.expect("two", "a cold migration")
}

func TestTPMIsRestored(t *testing.T) {
	r := newTPMRig(t)
	ctx := t.Context()
	r.start()
	_, err := r.a.atlas().CreateRestorePoint(ctx, migratingVM, "point")
	pathtest.Must(t, err)
	r.store("two")
	r.power(metalv1.PowerStopped)
	r.move(cold)
	pathtest.Must(t, os.RemoveAll(r.path(vm.TPMDir)))
	r.a.call(http.StatusConflict, http.MethodPut, vmPath(migratingVM)+"/exports/lost", metalv1.ExportSpec{})
	r.expectFailedStart("TPM is lost")
	_, err = r.a.atlas().CreateRestore(ctx, migratingVM, "back", metalv1.RestoreSpec{RestorePoint: "point"})
	pathtest.Must(t, err)
	_, err = r.a.atlas().CommitRestore(ctx, migratingVM, "back")
	pathtest.Must(t, err)
	r.expect("one", "a rollback")

	r.store("new")
	e := r.a.export(metalv1.ExportSpec{})
	r.address = public(2)
	r.spec.Network.PublicIPv4 = optionalAddr(r.address)
	r.spec.Power = metalv1.PowerStopped
	r.b.create("copy", r.spec)
	r.b.waitConverged("copy")
	_, err = r.b.atlas().CreateRestore(ctx, "copy", "upload", metalv1.RestoreSpec{Disks: []metalv1.DiskSize{e.Disks[0].DiskSize}, TPMState: e.TPMState})
	pathtest.Must(t, err)
	disk, err := r.a.atlas().OpenExportedDisk(ctx, migratingVM, e.ID, metalv1.BootDiskName)
	pathtest.Must(t, err)
	defer disk.Close()
	pathtest.Must(t, r.b.atlas().UploadDisk(ctx, "copy", "upload", metalv1.BootDiskName, disk))
	_, err = r.b.atlas().CommitRestore(ctx, "copy", "upload")
	pathtest.Must(t, err)
	r.b.setPower("copy", metalv1.PowerRunning)
	r.expect("new", "a restore on another host")
}

func (r *tpmRig) useSecureBoot(images *imageServer) {
	r.spec.MemoryMiB = 512
	r.spec.Devices.SecureBoot = true
	r.spec.Image = metalv1.ImageSpec{Ref: "disk@1", Architecture: "amd64", Boot: metalv1.BootDisk, RootFS: images.source("disk.qcow2")}
}

func TestSecureBootRefusesUnsignedLoader(t *testing.T) {
	r := newTPMRig(t)
	r.useSecureBoot(r.images)
	r.a.create(migratingVM, r.spec)
	wait.Within(t, migrationTimeout, "the firmware refuses the loader", func() (string, bool) {
		log, _ := os.ReadFile(r.path("serial.log"))
		return string(log), bytes.Contains(log, []byte("Access Denied"))
	})
	r.a.until(migratingVM, "reports nothing to boot", func(v *metalv1.VM) bool { return strings.Contains(v.Observed.BootFailure, "nothing to boot") })
}

func TestSecureBootOfSignedChain(t *testing.T) {
	r := newTPMRig(t)
	r.useSecureBoot(newImageServer(t, r.outside, proctest.Tool(t, "signed-guest")))
	r.start()
	r.run("dmesg | grep 'Secure boot enabled'", nil)
	r.move(live)
	r.expect("one", "a live migration")
	r.power(metalv1.PowerStopped)
	e := r.a.export(metalv1.ExportSpec{})
	if !vm.EnforcesSecureBoot(e.FirmwareVars) {
		t.Error("the variables that the guest has used do not enforce Secure Boot")
	}
	spec := metalv1.RestoreSpec{Disks: []metalv1.DiskSize{e.Disks[0].DiskSize}, FirmwareVars: e.FirmwareVars[:128<<10]}
	r.a.call(http.StatusConflict, http.MethodPut, vmPath(migratingVM)+"/restores/refused", spec)

	// Make the changes that the firmware's menu offers.
	utf16 := func(name string) string { return strings.Join(strings.Split(name, ""), "\x00") + "\x00\x00\x00" }
	r.power(metalv1.PowerRunning)
	r.run("true", nil)
	for _, change := range []*strings.Replacer{
		strings.NewReplacer(utf16("SecureBootEnable")+"\x01", utf16("SecureBootEnable")+"\x00"),
		strings.NewReplacer(utf16("PK"), utf16("XX"), utf16("db"), utf16("xx")),
	} {
		vars, err := os.ReadFile(r.path(vm.FirmwareVarsFile))
		pathtest.Must(t, err)
		pathtest.Must(t, os.WriteFile(r.path(vm.FirmwareVarsFile), []byte(change.Replace(string(vars))), 0o600))
		r.expectError("Secure Boot turned off")
		r.power(metalv1.PowerStopped)
		r.power(metalv1.PowerRunning)
		r.run("dmesg | grep 'Secure boot enabled'", nil)
	}
}
