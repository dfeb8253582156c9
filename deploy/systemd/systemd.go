// Package systemd embeds the files that install the agent on a VM. The packages and archives
// contain the same unit and user.
package systemd

import _ "embed" // for go:embed

// AgentUnit is the agent's service.
//
//go:embed freehold-agent.service
var AgentUnit string

// AgentUser declares the service's user, in the format of sysusers.d.
//
//go:embed freehold-agent.sysusers
var AgentUser string

// StreamNodeDropIn makes the service download and enroll the agent before it runs it.
//
//go:embed stream-node.conf
var StreamNodeDropIn string
