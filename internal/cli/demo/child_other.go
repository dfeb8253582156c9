//go:build !linux

package demo

import (
	"syscall"
)

// The sandbox runs only on Linux. Elsewhere "freehold dev" fails, and the demo reports its error.

func childAttributes() *syscall.SysProcAttr { return nil }

func processesIn(string) []int { return nil }
