package meta

import "path"

// Difference records that an object is not what the server's database says, and that the database may
// be the one that is out of date, as it is after a restore from a backup. The server leaves the object
// alone until the difference is resolved or disappears, and then deletes the record.
type Difference = Resource[DifferenceSpec, DifferenceStatus]

// DifferenceSpec is the operator's decision about a difference.
type DifferenceSpec struct {
	Resolution Resolution `json:"resolution,omitempty" enum:"Accept,Enforce" doc:"Accept changes the database to match what exists. Enforce changes what exists to match the database. The server clears the field if the finding changes first."`
}

// Resolution says which side of a difference prevails.
type Resolution string

// Resolutions.
const (
	ResolutionAccept  Resolution = "Accept"
	ResolutionEnforce Resolution = "Enforce"
)

// DifferenceStatus is the observed state of a difference. It is never Ready.
type DifferenceStatus struct {
	Readiness
	Finding
	Failure string `json:"failure,omitempty" doc:"Why the last resolution could not be carried out. The server then clears spec.resolution."`
}

// Finding describes a difference and the ways to resolve it. It contains no secrets.
type Finding struct {
	Object  ObjectReference   `json:"object" doc:"The object that differs. It is not in the database if the type is Unknown."`
	Type    DifferenceType    `json:"type" enum:"Changed,Missing,Unknown,Unverified" doc:"How the object differs."`
	Message string            `json:"message" doc:"What the server has observed."`
	Fields  []FieldDifference `json:"fields,omitempty" doc:"The values that differ."`
	Accept  Outcome           `json:"accept" doc:"What the resolution Accept does."`
	Enforce Outcome           `json:"enforce" doc:"What the resolution Enforce does."`
}

// Outcome returns what a resolution does. It returns the zero value if r is not a resolution.
func (f *Finding) Outcome(r Resolution) Outcome {
	switch r {
	case ResolutionAccept:
		return f.Accept
	case ResolutionEnforce:
		return f.Enforce
	}
	return Outcome{}
}

// DifferenceType classifies a difference.
type DifferenceType string

// Types of differences.
const (
	DifferenceChanged    DifferenceType = "Changed"    // the object exists with other settings
	DifferenceMissing    DifferenceType = "Missing"    // only the database has the object
	DifferenceUnknown    DifferenceType = "Unknown"    // the database lacks the object; accepting adopts it
	DifferenceUnverified DifferenceType = "Unverified" // the object cannot be observed, so it may differ
)

// ObjectReference identifies an object of any kind.
type ObjectReference struct {
	Kind   string `json:"kind" doc:"The object's kind, such as VirtualMachine."`
	Parent string `json:"parent,omitempty" doc:"The name of the object's parent, if it has one."`
	Name   string `json:"name" doc:"The object's name."`
}

// String returns the kind and name, such as "VirtualMachine web".
func (r ObjectReference) String() string { return r.Kind + " " + path.Join(r.Parent, r.Name) }

// FieldDifference is one value that differs. An empty value is absent.
type FieldDifference struct {
	Field    string `json:"field" doc:"What differs, such as spec.power."`
	Stored   string `json:"stored,omitempty" doc:"The value in the database."`
	Observed string `json:"observed,omitempty" doc:"The value that exists."`
}

// Outcome is the result of one resolution of a difference.
type Outcome struct {
	Description  string        `json:"description,omitempty" doc:"What the server will do."`
	Consequences []Consequence `json:"consequences,omitempty" doc:"What will be lost or interrupted."`
	Refusal      string        `json:"refusal,omitempty" doc:"Why the resolution is not possible, and what to do instead. Empty if it is possible."`
}
