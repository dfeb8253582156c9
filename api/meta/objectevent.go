package meta

import "time"

// EventsPath is the route that returns an [ObjectEventList].
const EventsPath = "/api/v1/events"

// The types of an [ObjectEvent].
const (
	EventNormal  = "Normal"
	EventWarning = "Warning"
)

// ObjectEvent is a readable record of a change to an object. Programs that need every change should
// watch for [Event] instead.
type ObjectEvent struct {
	InvolvedObject InvolvedObject `json:"involvedObject" doc:"The object that the event is about."`
	Type           string         `json:"type" enum:"Normal,Warning" doc:"Warning if the object was failing or at risk."`
	Reason         string         `json:"reason" doc:"Created, Changed, Scheduled, Moved, FailedOver, Deleted, or the reason of the object's new health."`
	Message        string         `json:"message" doc:"What happened."`
	Count          int            `json:"count" doc:"How often it happened."`
	FirstTimestamp time.Time      `json:"firstTimestamp" doc:"When it first happened."`
	LastTimestamp  time.Time      `json:"lastTimestamp" doc:"When it last happened."`
}

// InvolvedObject identifies the object of an event.
type InvolvedObject struct {
	Kind   string `json:"kind" doc:"The object's kind: Node, Stream, or any kind that discovery lists."`
	Parent string `json:"parent,omitempty" doc:"The tenant, node or user that the object belonged to."`
	Name   string `json:"name" doc:"The object's name."`
	Title  string `json:"title,omitempty" doc:"A more readable name, such as a machine's display name."`
}

// ObjectEventList holds recent events.
type ObjectEventList struct {
	Metadata ListMetadata  `json:"metadata" doc:"The revision at which the list was read."`
	Items    []ObjectEvent `json:"items" doc:"The events, in the order in which they last happened."`
}
