package daemon

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/preflight"
	"freehold.dev/freehold/internal/metal/vm"
)

// Ubuntu confines swtpm to the directories of libvirt. The package adds the default base directory.
const (
	swtpmProfile   = "/etc/apparmor.d/usr.bin.swtpm"
	swtpmAdditions = "/etc/apparmor.d/local/usr.bin.swtpm"
)

func checkFirmware(name string, installed *qemu.UEFIFiles) preflight.Result {
	if installed == nil {
		return result(name, preflight.Warn, fmt.Sprintf("firmware not found (Debian package ovmf): VMs that need %s cannot start", name))
	}
	return result(name, preflight.OK, installed.Code)
}

// syncsTPM reports whether the file system that has or will have dir can make the writes of swtpm synchronous.
func syncsTPM(dir string) bool {
	var fs unix.Statfs_t
	for unix.Statfs(dir, &fs) != nil && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	return fs.Type == unix.EXT4_SUPER_MAGIC || fs.Type == unix.XFS_SUPER_MAGIC
}

func checkTPM(machine qemu.Host, baseDir string) preflight.Result {
	const name = "TPM"
	if machine.Config.UnsafeTPMStorage {
		return result(name, preflight.Warn, "VMs that need a TPM cannot start: this host lacks "+qemu.TPMStorageRequirement)
	}
	binary := machine.InstalledTPM()
	if binary == "" {
		return result(name, preflight.Warn, "swtpm not found (Debian package swtpm): VMs that need a TPM cannot start")
	}
	vms := filepath.Join(baseDir, "vms")
	additions, _ := os.ReadFile(swtpmAdditions) // a missing file allows nothing
	if _, err := os.Stat(swtpmProfile); err == nil && !strings.Contains(string(additions), vms) {
		rules := fmt.Sprintf(`owner "%[1]s/*/%[2]s/{,*}" rwk, "%[1]s/*/lock" r, "%[1]s/*/qemu.log" w, unix (send, receive) type=stream,`, vms, vm.TPMDir)
		advice := fmt.Sprintf("AppArmor may block swtpm: add '%s' to %s, and run apparmor_parser -r %s", rules, swtpmAdditions, swtpmProfile)
		return result(name, preflight.Warn, advice)
	}
	return result(name, preflight.OK, binary)
}
