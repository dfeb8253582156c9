//go:build integration

package metal

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/storage"
)

// noLeaks checks that no VM resources remain on the host.
func (h *host) noLeaks() {
	h.t.Helper()
	for what, in := range map[string]struct{ dir, pattern string }{
		"namespaces": {"/run/netns", "fh-" + h.prefix + "*"}, "VM directories": {h.base, "vms/[^_]*"},
		"socket directories": {h.base, "run/*"}, "snapshots": {h.base, "snapshots/*"}, "temporary files": {h.temp, "*"},
		"volumes": {h.base, storage.VolumesDir + "/*"}, "shared disks": {h.base, "shared/*"},
	} {
		found, err := fspath.Glob(in.dir, in.pattern)
		if err != nil {
			h.t.Fatal(err)
		}
		if len(found) > 0 {
			h.t.Errorf("leaked %s: %v", what, found)
		}
	}
	if pids := h.processes(); len(pids) > 0 {
		h.t.Errorf("leaked processes: %v", pids)
	}
	for _, p := range append(h.strays(), h.tpmProcesses()...) {
		h.t.Errorf("leaked process: %s", p)
	}
	if left := findCgroups(func(path string) bool { return filepath.Base(filepath.Dir(path)) == "freehold-"+h.prefix }); len(left) > 0 {
		h.t.Errorf("leaked cgroups: %v", left)
	}
	h.noNetworkLeaks()
	// Complete images stay cached for a day.
	files, err := fspath.Glob(h.base, "images/*/*")
	if err != nil {
		h.t.Fatal(err)
	}
	hidden, _ := fspath.Glob(h.base, "images/.*")
	for _, f := range append(files, hidden...) {
		if !slices.Contains([]string{"rootfs", "kernel", "initrd", "image.json"}, filepath.Base(f)) {
			h.t.Errorf("leaked image file: %s", f)
		}
	}
}

// noNetworkLeaks checks that the host namespace has no VM devices or rules.
func (h *host) noNetworkLeaks() {
	h.t.Helper()
	_ = h.in(func() error {
		links, err := netlink.LinkList()
		if err != nil {
			h.t.Error(err)
		}
		for _, l := range links {
			if name := l.Attrs().Name; strings.HasPrefix(name, "fh") && name != "fhm"+h.prefix {
				h.t.Errorf("leaked device: %s", name)
			}
		}
		rules, err := exec.Command("nft", "list", "ruleset").CombinedOutput()
		if err != nil {
			h.t.Errorf("nft: %v: %s", err, rules)
		}
		for line := range strings.Lines(string(rules)) {
			if strings.Contains(line, "192.0.2.") || strings.HasPrefix(line, "table") && !strings.Contains(line, "freehold_"+h.prefix) {
				h.t.Errorf("leaked nftables rule: %s", line)
			}
		}
		return nil
	})
}

// strays returns the processes, other than metald, whose arguments mention the base directory.
func (h *host) strays() (found []string) {
	entries, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, path := range entries {
		data, err := os.ReadFile(path)
		line := strings.ReplaceAll(string(data), "\x00", " ")
		if err == nil && strings.Contains(line, h.base) && !strings.Contains(line, " dev --listen ") {
			found = append(found, path+" "+line)
		}
	}
	return found
}

func findCgroups(is func(path string) bool) (found []string) {
	_ = filepath.WalkDir("/sys/fs/cgroup", func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.IsDir() && is(path) {
			found = append(found, path)
		}
		return nil
	})
	return found
}

// processes maps each disk file to the PIDs of the QEMU processes that have it open.
func (h *host) processes() map[string][]string {
	found := map[string][]string{}
	names, _ := filepath.Glob("/proc/[0-9]*/comm")
	for _, path := range names {
		if name, _ := os.ReadFile(path); !strings.HasPrefix(string(name), "qemu-system") {
			continue
		}
		pid := strings.Split(path, "/")[2]
		fds, _ := os.ReadDir("/proc/" + pid + "/fd")
		for _, fd := range fds {
			target, err := os.Readlink("/proc/" + pid + "/fd/" + fd.Name())
			isBootDisk := strings.HasPrefix(target, filepath.Join(h.base, "vms")+"/") && strings.Contains(filepath.Base(target), "disk.")
			isVolume := filepath.Dir(target) == filepath.Join(h.base, storage.VolumesDir)
			if err != nil || (!isBootDisk && !isVolume) {
				continue
			}
			if !slices.Contains(found[target], pid) {
				found[target] = append(found[target], pid)
			}
		}
	}
	return found
}

// tpmProcesses returns the PIDs of the host's swtpm processes, which run in the directories of their VMs.
func (h *host) tpmProcesses() (pids []string) {
	links, _ := filepath.Glob("/proc/[0-9]*/cwd")
	for _, link := range links {
		dir, _ := os.Readlink(link)
		if strings.HasPrefix(dir, filepath.Join(h.base, "vms")) && strings.Contains(filepath.Base(dir), "tpm") {
			pids = append(pids, strings.Split(link, "/")[2])
		}
	}
	return pids
}
