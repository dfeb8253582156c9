package meta

import "time"

// SummariesPath is the route that returns a [SummaryList].
const SummariesPath = "/api/v1/summaries"

// Health classifies how an object's observed state compares with its desired state.
type Health string

// Health values, from the most to the least urgent.
const (
	HealthFailing     Health = "failing"     // not as desired, and unlikely to recover by itself
	HealthWarning     Health = "warning"     // at risk, or waiting for an operator
	HealthProgressing Health = "progressing" // moving toward the desired state
	HealthHealthy     Health = "healthy"
	HealthIdle        Health = "idle" // stopped or unused, as desired
)

// Summary describes an object of any kind in a common form.
type Summary struct {
	Kind    string            `json:"kind" doc:"The object's kind: Node, Stream, or any kind that discovery lists."`
	Parent  string            `json:"parent,omitempty" doc:"The tenant, node or user that the object belongs to."`
	Name    string            `json:"name" doc:"The object's name."`
	Title   string            `json:"title,omitempty" doc:"A more readable name, such as a machine's display name."`
	Labels  map[string]string `json:"labels,omitempty" doc:"The object's labels."`
	Host    string            `json:"host,omitempty" doc:"The host of a virtual machine."`
	Node    string            `json:"node,omitempty" doc:"The stream node that a virtual machine is enrolled as."`
	Address string            `json:"address,omitempty" doc:"The network address of a machine, host or virtual machine."`

	Health  Health    `json:"health" enum:"failing,warning,progressing,healthy,idle" doc:"The object's condition, on a scale that all kinds share."`
	Reason  string    `json:"reason,omitempty" doc:"The machine-readable cause of the health."`
	Message string    `json:"message,omitempty" doc:"The human-readable cause of the health."`
	Advice  string    `json:"advice,omitempty" doc:"What to do next about an object that is failing or has a warning."`
	Since   time.Time `json:"since" doc:"When the condition that determines the health last changed."`
	Done    int64     `json:"done,omitempty" doc:"How much of the work in progress is finished, in the same unit as total."`
	Total   int64     `json:"total,omitempty" doc:"The amount of work in progress, if it is known."`

	CreatedAt time.Time `json:"createdAt" doc:"When the object was created."`
	UpdatedAt time.Time `json:"updatedAt" doc:"When the object last changed."`
	Cells     []string  `json:"cells,omitempty" doc:"In a table, the unformatted value of each column. A column whose format is 'length' holds the value's size in bytes instead."`

	// FailedOverAt is when a failover last chose the host of a virtual machine.
	FailedOverAt time.Time `json:"-"`
	// OtherWarnings holds the further causes of the health if that is a warning.
	OtherWarnings []Condition `json:"-"`
	// Keywords are further words by which the server's search finds the object.
	Keywords []string `json:"-"`
	// Auxiliary marks what users do not regard as an object of its kind. The server never counts it, and
	// lists it only by name, or by health if it is not healthy.
	Auxiliary bool `json:"-"`
}

// SummaryList is one page of summaries.
type SummaryList struct {
	Metadata ListMetadata              `json:"metadata" doc:"The revision at which the list was read."`
	Items    []Summary                 `json:"items" doc:"The matches on this page."`
	Total    int                       `json:"total" doc:"The number of matches on all pages."`
	Counts   map[string]map[Health]int `json:"counts" doc:"The number of objects by kind and health that match all filters except health."`
	Columns  []Column                  `json:"columns,omitempty" doc:"In a table, the columns of the kind."`
}
