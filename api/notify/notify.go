// Package notify defines the wire types of notifications.
package notify

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// ChannelsPath is the collection of notification channels. A POST to NAME/test below it sends a test message.
const ChannelsPath = "/api/v1/notification-channels"

// ReasonDeliveryFailed is the reason of a channel that is not Ready.
const ReasonDeliveryFailed = "DeliveryFailed"

// NotificationChannel is a destination for messages about what needs attention. It is Ready unless
// its latest delivery failed.
type NotificationChannel = meta.Resource[NotificationChannelSpec, NotificationChannelStatus]

// NotificationChannelSpec is the desired state of a notification channel.
type NotificationChannelSpec struct {
	URL string `json:"url,omitempty" doc:"Where to send messages: the https URL of a webhook, or a URL such as smtp://, ntfy:// or slack://. It is stored encrypted and never returned. An update that omits it keeps it."`
}

// NotificationChannelStatus is the observed state of a notification channel.
type NotificationChannelStatus struct {
	meta.Readiness
	Service         string    `json:"service,omitempty" doc:"The scheme of the URL, such as smtp."`
	Pending         int       `json:"pending" required:"false" doc:"The number of messages that wait for their delivery."`
	LastDeliveredAt time.Time `json:"lastDeliveredAt,omitzero" doc:"When the service last accepted a message."`
}
