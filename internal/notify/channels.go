package notify

import (
	"context"
	"encoding/base64"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
	"freehold.dev/freehold/internal/notify/delivery"
)

const singular = "notification-channel"

type (
	channelSpec   = notifyv1.NotificationChannelSpec
	channelStatus = notifyv1.NotificationChannelStatus
	// channel is a stored channel. Its Spec.URL is sealed and in base64.
	channel = store.Resource[channelSpec, channelStatus]
	change  = resource.Change[channelSpec, channelStatus]
)

var channels = store.Type[channelSpec, channelStatus]{Kind: store.Kind{Name: "notificationchannel"}}

// Sealer encrypts values with the server's root secret.
type Sealer interface {
	Seal(plain []byte, purpose string) []byte
	Unseal(sealed []byte, purpose string) ([]byte, error)
}

// Definition defines the NotificationChannel kind. sealer encrypts the URLs.
func Definition(sealer Sealer) resource.Kind {
	return &resource.Definition[channelSpec, channelStatus]{
		Info: &resource.Info{
			Kind: "NotificationChannel", Singular: singular, Plural: singular + "s",
			Description: "A notification channel tells a person what needs attention, by email, webhook, push message or chat.",
			Loss:        "its URL and its undelivered messages are lost",
			Storage:     channels.Kind, NoFinalizers: true, WriteRole: rest.Admin,
			Verbs:     []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			Manifests: meta.ManifestRules{Exported: true},
			Health:    summary.Rules{notifyv1.ReasonDeliveryFailed: meta.HealthFailing},
			Columns: []meta.Column{
				{Name: "SERVICE", JSONPath: "{.status.service}"},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`},
				{Name: "PENDING", JSONPath: "{.status.pending}"},
				{Name: "DELIVERED", JSONPath: "{.status.lastDeliveredAt}", Format: meta.FormatTime},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`, Wide: true},
			},
		},
		Default: func(_ context.Context, c *change) error {
			sealURL(c, sealer)
			return nil
		},
		Validate: validate,
		Derive:   func(c *notifyv1.NotificationChannel) { c.Spec.URL = "" },
		Export: func(_ store.Reader, _ *channel, e *resource.Export) error {
			e.Lacks("spec.url")
			return nil
		},
	}
}

func sealPurpose(c *channel) string { return channels.Kind.Name + "/" + c.Name }

func sealURL(c *change, sealer Sealer) {
	url := strings.TrimSpace(c.Input.Spec.URL)
	if c.Old != nil {
		// Encryption is randomized, so keep the stored form of a URL that has not changed.
		stored, err := unsealURL(c.Old, sealer)
		if url == "" || (err == nil && url == stored) {
			c.New.Spec.URL = c.Old.Spec.URL
			return
		}
	}
	c.New.Spec.URL = base64.StdEncoding.EncodeToString(sealer.Seal([]byte(url), sealPurpose(c.New)))
	c.New.Status.Service, _ = delivery.Check(url) // validate reports the error
}

func unsealURL(c *channel, sealer Sealer) (string, error) {
	url, err := base64.StdEncoding.DecodeString(c.Spec.URL)
	if err == nil {
		url, err = sealer.Unseal(url, sealPurpose(c))
	}
	if err != nil {
		return "", fmt.Errorf("decrypt the URL of notification channel %s: %w", c.Name, err)
	}
	return string(url), nil
}

func validate(c *change) (errs field.ErrorList, _ error) {
	path := field.NewPath("spec", "url")
	url := strings.TrimSpace(c.Input.Spec.URL)
	switch {
	case url != "":
		if _, err := delivery.Check(url); err != nil {
			errs = append(errs, field.Invalid(path, field.OmitValueType{}, err.Error()))
		}
	case c.Old == nil:
		errs = append(errs, field.Required(path, "use a URL such as ntfy://ntfy.sh/TOPIC"))
	}
	return errs, nil
}

// Reseal replaces every sealed value of this package with the result of reseal, for a rotation of the
// root key. The store increments the generation of each channel, whose waiting messages are then retried at once.
func Reseal(tx store.Tx, reseal secrets.Resealer) error {
	all, _, err := channels.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list notification channels: %w", err)
	}
	for _, c := range all {
		c.Spec.URL, err = reseal.Base64(c.Spec.URL, sealPurpose(c))
		if err != nil {
			return fmt.Errorf("reseal the URL of notification channel %s: %w", c.Name, err)
		}
		if c.Status.ObservedGeneration == c.Generation {
			c.Status.ObservedGeneration++ // the URL is the same, so the status still describes it
		}
		if err := channels.Update(tx, c); err != nil {
			return fmt.Errorf("store notification channel %s: %w", c.Name, err)
		}
	}
	return nil
}
