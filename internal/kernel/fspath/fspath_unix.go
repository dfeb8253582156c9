//go:build unix

package fspath

import (
	"io/fs"
	"os"
	"syscall"
)

func setUmask(umask int) {
	if umask == InheritUmask {
		inherited := syscall.Umask(PrivateUmask) // the call returns the previous umask
		umask = inherited & 0o077                // the owner gets every permission
		worldWritable := umask&0o002 == 0
		if worldWritable {
			umask |= 0o022 // only the owner may write
		}
	}
	syscall.Umask(umask)
}

// mayFollow applies the rule of Linux's fs.protected_symlinks to a link in dir. Without it, any
// user could plant a link in a directory such as /tmp and redirect another user's write.
func mayFollow(dir string, link fs.FileInfo) bool {
	const shared = fs.ModeSticky | 0o002 // sticky and world-writable
	parent, err := os.Stat(dir)
	if err != nil {
		return false
	}
	owner := link.Sys().(*syscall.Stat_t).Uid
	return parent.Mode()&shared != shared || int(owner) == os.Geteuid() || owner == parent.Sys().(*syscall.Stat_t).Uid
}
