//go:build !linux

package ceph

import "os/exec"

func runChild(cmd *exec.Cmd) error { return cmd.Run() }
