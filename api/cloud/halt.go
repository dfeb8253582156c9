package cloud

// HaltReason classifies a [Halt]. It is also the reason of the Halted condition.
type HaltReason string

// The reasons for a halt.
const (
	HaltDrainBlocked        HaltReason = "DrainBlocked"        // pods remain after the drain's timeout
	HaltAPIUnreachable      HaltReason = "APIUnreachable"      // a drain cannot use the Kubernetes API
	HaltUpdateFailed        HaltReason = "UpdateFailed"        // a machine refused a change, or is unhealthy after it
	HaltMachinesUnavailable HaltReason = "MachinesUnavailable" // machines that are down use up maxUnavailable
	HaltHealthCheckFailed   HaltReason = "HealthCheckFailed"   // one of spec.healthChecks fails
	HaltVersionAhead        HaltReason = "VersionAhead"        // a machine runs a later Kubernetes patch release than was requested
	HaltEndpointAtRisk      HaltReason = "EndpointAtRisk"      // a change would leave no machine at the Kubernetes endpoint
	HaltUnsafeChange        HaltReason = "UnsafeChange"        // a change would orphan a machine's data or cut it off
)

// HaltResponse is a user's response to a [Halt].
type HaltResponse string

// The responses to a halt.
const (
	ResponseRetry    HaltResponse = "retry"
	ResponseOverride HaltResponse = "override"
)

// Halt is an update, restart or removal that has stopped to protect the tenant's workloads. It ends
// when its cause does. A response applies only to the halt with that ID.
type Halt struct {
	ID          string       `json:"id" doc:"Identifies this occurrence. A later halt has another ID, even if its cause is the same."`
	Reason      HaltReason   `json:"reason" doc:"One of DrainBlocked, APIUnreachable, UpdateFailed, MachinesUnavailable, HealthCheckFailed, VersionAhead, EndpointAtRisk or UnsafeChange."`
	Message     string       `json:"message" doc:"The cause and its remedy."`
	Override    string       `json:"override" doc:"What an override does. Empty if the halt cannot be overridden."`
	Response    HaltResponse `json:"response,omitempty" doc:"Either retry or override, once a user has requested it."`
	RespondedBy string       `json:"respondedBy,omitempty" doc:"The user who requested it."`
}

// HealthCheck is a requirement on one Kubernetes object. It has either a Condition, or a JSONPath
// and the value that it Equals.
type HealthCheck struct {
	APIVersion string `json:"apiVersion" doc:"The object's API version, such as apps/v1."`
	Kind       string `json:"kind" doc:"The object's kind, such as Deployment."`
	Namespace  string `json:"namespace,omitempty" doc:"The object's namespace, if its kind has one. Defaults to default."`
	Name       string `json:"name" doc:"The object's name."`
	Condition  string `json:"condition,omitempty" doc:"The type of a condition that must be True, such as Available."`
	JSONPath   string `json:"jsonPath,omitempty" doc:"A kubectl JSONPath template, such as {.status.ceph.health}. An alternative to condition."`
	Equals     string `json:"equals,omitempty" doc:"The text that jsonPath must produce."`
}
