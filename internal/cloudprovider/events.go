package cloudprovider

import (
	"cmp"
	"context"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	// eventRepeat is shorter than the hour after which Kubernetes drops an event.
	eventRepeat = 30 * time.Minute
	// maxEvents limits the events that one pass records. The others wait for the next.
	maxEvents = 25
)

type event struct {
	object                     corev1.ObjectReference
	eventType, reason, message string
}

// Event records a Kubernetes event for o after the pass. One that each pass repeats is recorded twice an
// hour. The tenant reads the message, so it must not name what belongs to others.
func (r Resource[T]) Event(p *Pass, o metav1.Object, eventType, reason, message string) {
	object := corev1.ObjectReference{APIVersion: r.APIVersion, Kind: r.Kind, Namespace: o.GetNamespace(), Name: o.GetName(), UID: o.GetUID()}
	p.events = append(p.events, event{object, eventType, reason, Sanitize(message)})
}

// recordEvents sends the events of the pass that earlier lacks, and returns when each was last sent.
func (p *Pass) recordEvents(ctx context.Context, earlier map[event]time.Time) map[event]time.Time {
	events := Resource[corev1.Event]{APIVersion: "v1", Kind: "Event", Plural: "events"}
	recorded := map[event]time.Time{}
	attempts := 0
	for _, e := range p.events {
		if time.Since(earlier[e]) < eventRepeat {
			recorded[e] = earlier[e]
			continue
		}
		attempts++
		if attempts > maxEvents || events.Create(ctx, p, e.render(metav1.Now())) != nil {
			p.After(maxRetry)
			continue
		}
		recorded[e] = time.Now()
	}
	return recorded
}

func (e event) render(now metav1.Time) *corev1.Event {
	return &corev1.Event{
		APIVersion: "v1", Kind: "Event",
		GenerateName: "freehold-", Namespace: cmp.Or(e.object.Namespace, metav1.NamespaceDefault),
		InvolvedObject: e.object, Type: e.eventType, Reason: e.reason, Message: e.message,
		Source: corev1.EventSource{Component: "freehold"}, FirstTimestamp: now, LastTimestamp: now, Count: 1,
	}
}
