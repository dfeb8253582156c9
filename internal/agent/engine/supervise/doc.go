// Package supervise runs programs that outlive the agent, and lets the next agent adopt them.
//
// Each program runs under a shim, which is the agent's binary (see [Main]) in a new session. The
// shim is a child subreaper, so it adopts daemonized descendants. It listens on a socket in the
// run's directory. Whether or not an agent is attached, it reads the program's output, enforces a
// stop in progress and keeps the exit status. It stops the program and exits when the socket is
// deleted or it receives SIGTERM.
//
// If the shim dies, the kernel kills the program's main process, and [Supervisor.Clean] finds the
// rest by their cgroup or by the token in their environment. A process escapes only if the shim is
// killed and the process has both replaced its environment and left its cgroup.
//
// A program with a lease ends with it, whether or not an agent is attached. Kernel timers resume a
// suspended shim in time, and kill one that has not ended the program. The death of such a shim kills
// the program's process group and any other that its descendants have created.
package supervise
