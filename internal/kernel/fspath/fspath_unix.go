//go:build unix

package fspath

import (
	"io/fs"
	"os"
	"syscall"
)

func setUmask(umask int) {
	if umask == InheritUmask {
		umask = syscall.Umask(PrivateUmask) & 0o077
		if umask&0o002 == 0 {
			umask |= 0o022
		}
	}
	syscall.Umask(umask)
}

// mayFollow applies the rule of Linux's fs.protected_symlinks to a link in dir. Without it, any
// user could redirect a write to /tmp.
func mayFollow(dir string, link fs.FileInfo) bool {
	const shared = fs.ModeSticky | 0o002
	parent, err := os.Stat(dir)
	if err != nil {
		return false
	}
	owner := link.Sys().(*syscall.Stat_t).Uid
	return parent.Mode()&shared != shared || int(owner) == os.Geteuid() || owner == parent.Sys().(*syscall.Stat_t).Uid
}
