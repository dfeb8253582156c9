package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
)

// rootLabel is how the guest finds its root file system.
const rootLabel = "freehold-root"

// files are the text files of the root file system.
var files = map[string]string{
	"etc/passwd":  "root:x:0:0:root:/root:/bin/sh\n",
	"etc/group":   "root:x:0:\n",
	"etc/shells":  "/bin/sh\n",
	"etc/hosts":   "127.0.0.1 localhost\n::1 localhost\n",
	"etc/profile": "export PS1='\\u@\\h:\\w\\$ '\n",
	// qemu-guest-agent runs this to shut down.
	"sbin/shutdown": "#!/bin/sh\nwhile [ $# -gt 0 ]; do\n\tcase $1 in -r) exec reboot ;; -P | -H | -h) exec poweroff ;; esac\n\tshift\ndone\nexec poweroff\n",
	// udhcpc runs this to apply a lease.
	"etc/udhcpc.script": `#!/bin/sh
case $1 in
bound | renew)
	ip addr replace "$ip/${mask:-24}" dev "$interface"
	[ -z "$mtu" ] || ip link set "$interface" mtu "$mtu"
	set -- $staticroutes
	while [ $# -ge 2 ]; do
		ip route replace "$1" via "$2" dev "$interface"
		shift 2
	done
	[ -n "$staticroutes" ] || for via in $router; do ip route replace default via "$via" dev "$interface"; done
	for address in $dns; do echo "nameserver $address"; done >/etc/resolv.conf
	;;
esac
`,
}

// writeRootFS stages the root file system in dir and writes it as an ext4 image.
func writeRootFS(ctx context.Context, to, dir string, d debian) error {
	subdirs := []string{
		"bin", "dev", "etc/dropbear", "lib64", "mnt", "proc", "root", "run", "sbin", "sys", "tmp", "usr/lib", "var/lib/freehold", "var/log",
	}
	for _, subdir := range subdirs {
		if err := os.MkdirAll(filepath.Join(dir, subdir), 0o755); err != nil {
			return err
		}
	}
	if err := os.Chmod(filepath.Join(dir, "root"), 0o700); err != nil {
		return err
	}
	for from, to := range map[string]string{"bin/busybox": "bin/busybox", "usr/sbin/dropbear": "sbin/dropbear", "usr/sbin/qemu-ga": "sbin/qemu-ga"} {
		if err := install(dir, to, d, from); err != nil {
			return fmt.Errorf("install %s: %w", to, err)
		}
	}
	for name, content := range files {
		mode := os.FileMode(0o644)
		if filepath.Dir(name) == "sbin" || filepath.Ext(name) == ".script" {
			mode = 0o755
		}
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), mode); err != nil {
			return err
		}
	}
	// The guest formats a volume by copying and growing this image.
	if err := run(ctx, "mke2fs", "-q", "-F", "-t", "ext4", "-j", "-b", "1024", "-N", "32", filepath.Join(dir, "usr/lib/empty.ext4"), "3M"); err != nil {
		return err
	}
	return run(ctx, "mke2fs", "-q", "-F", "-t", "ext4", "-b", "4096", "-m", "0", "-L", rootLabel, "-E", "root_owner=0:0", "-d", dir, to, "64M")
}

// install copies a binary and its shared libraries into dir.
func install(dir, to string, d debian, from string) error {
	if err := copyFile(filepath.Join(dir, to), d.path(from)); err != nil {
		return err
	}
	libraries, err := d.libraries(d.path(from))
	if err != nil || len(libraries) == 0 {
		return err
	}
	loader, err := d.library("ld-linux-x86-64.so.2")
	if err != nil {
		return err
	}
	for _, library := range append(libraries, loader) {
		subdir := "usr/lib"
		if filepath.Base(library) == filepath.Base(loader) {
			subdir = "lib64"
		}
		if err := copyFile(filepath.Join(dir, subdir, filepath.Base(library)), library); err != nil {
			return err
		}
	}
	return nil
}
