package meta

import "time"

// KeyEndorsementName is the common name of a certificate in which a TLS key of the server names its
// successor. A server whose key was rotated presents these certificates after its own, newest first.
const KeyEndorsementName = "Freehold server key"

// ServerVersion describes the server's build.
type ServerVersion struct {
	Version   string `json:"version" doc:"Freehold version."`
	GoVersion string `json:"goVersion" doc:"The Go release that built the server."`
	Platform  string `json:"platform" example:"linux/amd64" doc:"The server's operating system and architecture."`
	OpenTofu  string `json:"openTofu,omitempty" doc:"Version of the OpenTofu binary."`
}

// ServerStatus describes the server's health.
type ServerStatus struct {
	Status      string            `json:"status" enum:"ok,degraded" doc:"degraded if a component is failing, and otherwise ok."`
	Components  []ComponentStatus `json:"components" doc:"Health of each server component."`
	StartedAt   time.Time         `json:"startedAt" doc:"When the server started."`
	Version     ServerVersion     `json:"version" doc:"The server's build."`
	Fingerprint string            `json:"fingerprint,omitempty" doc:"The fingerprint that nodes and hosts pin, if the request reached the server's self-signed certificate directly."`
}

// ComponentStatus is the result of a health check.
type ComponentStatus struct {
	Name    string    `json:"name" doc:"The component's name, such as store."`
	Status  string    `json:"status" enum:"ok,failing" doc:"The result of the latest check."`
	Since   time.Time `json:"since" doc:"Time of the last status transition."`
	Message string    `json:"message,omitempty" doc:"Status details or the error."`
}

// ConditionVersionSkew is present, and True, on a host or node whose version the server does not support.
const ConditionVersionSkew = "VersionSkew"

// Routes that return a [ProcessLog]. They differ only among replicas.
const (
	ServerLogPath = "/api/v1/server-log" // of the server that receives the request
	LeaderLogPath = "/api/v1/leader-log" // of the server that runs the controllers
)

// ProcessLog is the part of its log that a server or metald keeps in memory.
type ProcessLog struct {
	Replica   string    `json:"replica,omitempty" doc:"The name of the server, if it is a replica."`
	Version   string    `json:"version" doc:"The version of the process."`
	StartedAt time.Time `json:"startedAt" doc:"When the process started. Earlier lines are not kept."`
	Lines     []string  `json:"lines" doc:"Recent lines, oldest first. Each is a JSON object. Warnings and errors are kept longer than other lines."`
}
