package meta

import "time"

// ServerVersion describes the server's build.
type ServerVersion struct {
	Version   string `json:"version" doc:"Freehold version."`
	GoVersion string `json:"goVersion"`
	Platform  string `json:"platform" example:"linux/amd64"`
	OpenTofu  string `json:"openTofu,omitempty" doc:"Version of the OpenTofu binary."`
}

// ServerStatus describes the server's health.
type ServerStatus struct {
	Status      string            `json:"status" enum:"ok,degraded"`
	Components  []ComponentStatus `json:"components" doc:"Health of each server component."`
	StartedAt   time.Time         `json:"startedAt"`
	Version     ServerVersion     `json:"version"`
	Fingerprint string            `json:"fingerprint,omitempty" doc:"The fingerprint that nodes and hosts pin, if the request reached the server's self-signed certificate directly."`
}

// ComponentStatus is the result of a health check.
type ComponentStatus struct {
	Name    string    `json:"name"`
	Status  string    `json:"status" enum:"ok,failing"`
	Since   time.Time `json:"since" doc:"Time of the last status transition."`
	Message string    `json:"message,omitempty" doc:"Status details or the error."`
}
