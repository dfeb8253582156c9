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
	Tenant        Tenant            `json:"tenant"`
	NodeGroups    []NodeGroup       `json:"nodeGroups"`
	ConfigPatches []ConfigPatch     `json:"configPatches,omitempty" doc:"The config patches, with their text redacted."`
	Machines      []ImportedMachine `json:"machines"`
	PauseReasons  []string          `json:"pauseReasons,omitempty" doc:"Why the tenant is paused: the changes that resuming it would make."`
	Warnings      []string          `json:"warnings,omitempty"`
}

// ImportedMachine is a machine of an imported cluster.
type ImportedMachine struct {
	Machine Machine `json:"machine"`
	Diff    string  `json:"diff,omitempty" doc:"A unified diff from the running configuration to the one that Freehold generates, with secrets redacted."`
}
