package cloud

import "time"

// ImportTimeout limits the import of a cluster.
const ImportTimeout = 5 * time.Minute

// ImportRequest identifies a running Talos cluster.
type ImportRequest struct {
	Talosconfig string   `json:"talosconfig" doc:"The contents of a talosconfig file with the role os:admin. It is not stored."`
	Context     string   `json:"context,omitempty" doc:"The context to use. Defaults to the current one."`
	Nodes       []string `json:"nodes,omitempty" doc:"Talos API addresses, as host or host:port, to use besides those that the talosconfig and the cluster list. They take precedence."`
}

// Import describes the objects that an import created or, in a dry run, would create.
type Import struct {
	Tenant        Tenant            `json:"tenant" doc:"The tenant that represents the cluster."`
	NodeGroups    []NodeGroup       `json:"nodeGroups" doc:"The node groups into which the machines are divided."`
	ConfigPatches []ConfigPatch     `json:"configPatches,omitempty" doc:"The config patches, with their text redacted."`
	Machines      []ImportedMachine `json:"machines" doc:"The cluster's machines."`
	PauseReasons  []string          `json:"pauseReasons,omitempty" doc:"Why the tenant is paused: the changes that resuming it would make."`
	Warnings      []string          `json:"warnings,omitempty" doc:"Findings that do not prevent the import."`
}

// ImportedMachine is a machine of an imported cluster.
type ImportedMachine struct {
	Machine Machine `json:"machine" doc:"The machine's object."`
	Diff    string  `json:"diff,omitempty" doc:"A unified diff from the running configuration to the one that Freehold generates, with secrets redacted."`
}
