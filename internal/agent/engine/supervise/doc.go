// Package supervise runs programs so that none of their processes outlives the agent.
//
// Each program runs under a shim, which is the agent's binary (see [Main]) in a new session. The
// shim is a child subreaper, so it adopts daemonized descendants, and it exits after the last of
// them. If the agent dies, the shim's command pipe closes and it stops the program. If the shim
// dies, the kernel kills the program's main process, and [Supervisor.Clean] finds the rest by their
// cgroup or by the token in their environment.
//
// A process escapes only if the shim is killed and the process has both replaced its environment
// and left its cgroup.
package supervise
