package testkit

import "os"

// ReexecCommand returns a command line that runs the test binary with args, for TestMain to
// dispatch on. It disables the race detector's one-second exit delay, whatever the child's
// environment.
func ReexecCommand(args ...string) []string {
	self, err := os.Executable()
	if err != nil {
		self = os.Args[0]
	}
	return append([]string{"/usr/bin/env", "GORACE=atexit_sleep_ms=0", self}, args...)
}
