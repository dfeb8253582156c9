// Package delivery sends a message to the service that a URL names, with the library shoutrrr.
//
// A URL is a credential, so the errors of this package contain no part of it other than the scheme.
package delivery

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/discord"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/googlechat"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/matrix"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/mattermost"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/rocketchat"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/slack"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/telegram"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/chat/zulip"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/email/smtp"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/push/gotify"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/push/ntfy"
	"github.com/nicholas-fedor/shoutrrr/pkg/services/specialized/generic"
	"github.com/nicholas-fedor/shoutrrr/pkg/types"

	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/panics"
)

const maxURL = 2048

// Message is a notification in plain text. Title is one line.
type Message struct {
	Title string `json:"title"`
	Body  string `json:"body"`
}

// service is a service whose HTTP requests can be restricted by a [transport].
type service interface {
	types.Service
	types.HTTPClientSetter
}

// newService returns the service of a scheme, or nil. titled reports whether it shows a separate title.
func newService(scheme string) (s service, titled bool) {
	switch scheme {
	case "smtp":
		return &smtp.Service{}, true
	case "generic", "http", "https":
		return &generic.Service{}, true
	case "ntfy":
		return &ntfy.Service{}, true
	case "gotify":
		return &gotify.Service{}, true
	case "slack":
		return &slack.Service{}, true
	case "discord":
		return &discord.Service{}, true
	case "googlechat":
		return &googlechat.Service{}, false
	case "matrix":
		return &matrix.Service{}, false
	case "mattermost":
		return &mattermost.Service{}, false
	case "rocketchat":
		return &rocketchat.Service{}, false
	case "telegram":
		return &telegram.Service{}, false
	case "zulip":
		return &zulip.Service{}, false
	}
	return nil, false
}

const schemes = "https, http, smtp, ntfy, gotify, slack, discord, googlechat, matrix, mattermost, rocketchat, telegram, zulip or generic"

// recipientKeys holds the query parameters with which a service takes a list of recipients.
var recipientKeys = map[string][]string{
	"smtp": {"to", "toaddresses"}, "telegram": {"chats", "channels"}, "matrix": {"rooms", "room"},
}

// Check returns the scheme of rawURL, or an error if no message can be sent to it. It does no I/O.
func Check(rawURL string) (scheme string, err error) {
	u, err := parse(rawURL)
	if err != nil {
		return "", err
	}
	_, _, err = open(u, rawURL)
	return u.Scheme, err
}

func parse(rawURL string) (*url.URL, error) {
	if len(rawURL) > maxURL {
		return nil, fmt.Errorf("must have at most %d bytes", maxURL)
	}
	u, err := url.Parse(rawURL)
	if err != nil || u.Hostname() == "" {
		return nil, errors.New("must be a URL with a scheme and a host, such as https://HOST/PATH, in which special characters are percent-encoded")
	}
	if s, _ := newService(u.Scheme); s == nil {
		return nil, errors.New("must have the scheme " + schemes)
	}
	// In place of a host, Discord has the number of a webhook.
	if err := download.CheckHost(u.Hostname()); err != nil && u.Scheme != "discord" {
		return nil, fmt.Errorf("must have another host: %w", err)
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil || u.Fragment != "" {
		return nil, errors.New(`must have "#", "%" and ";" percent-encoded`)
	}
	// A delivery fails as a whole, so each retry for one recipient would repeat the message for the others.
	for key, values := range query {
		several := len(values) > 1 || strings.Contains(values[0], ",")
		if several && slices.Contains(recipientKeys[u.Scheme], strings.ToLower(key)) {
			return nil, errors.New("must have one recipient; create a channel for each")
		}
	}
	if u.Scheme == "matrix" && u.User.Username() != "" {
		return nil, errors.New("must have an access token instead of a user and password, as in matrix://:TOKEN@HOST?rooms=ROOM")
	}
	return u, nil
}

// open returns the configured service of u.
func open(u *url.URL, rawURL string) (s service, titled bool, err error) {
	s, titled = newService(u.Scheme)
	if u.Scheme == "http" || u.Scheme == "https" {
		u = webhook(*u)
	}
	if err := panics.Catch(func() error { return s.Initialize(u, nil) }); err != nil {
		return nil, false, redact(err, rawURL)
	}
	return s, titled, nil
}

// webhook returns the URL of the generic service that posts JSON to u.
func webhook(u url.URL) *url.URL {
	query := url.Values{"template": {"json"}}
	if u.Scheme == "http" {
		query.Set("disabletls", "yes")
	}
	maps.Copy(query, u.Query())
	u.Scheme = "generic"
	u.RawQuery = query.Encode()
	return &u
}

// send delivers m. It has no deadline of its own.
func send(rawURL string, m Message) error {
	u, err := parse(rawURL)
	if err != nil {
		return fmt.Errorf("the URL %w", err)
	}
	s, titled, err := open(u, rawURL)
	if err != nil {
		return err
	}
	s.SetHTTPClient(newClient(u))
	if mailer, ok := s.(types.DialContextSetter); ok {
		mailer.SetDialContext(download.NewTransport(0).DialContext) // refuses the same addresses
	}
	params := types.Params{}
	if titled {
		params.SetTitle(m.Title)
	}
	plainWebhook := u.Scheme == "generic" && u.Query().Get("template") == ""
	if !titled || plainWebhook {
		m.Body = m.Title + "\n\n" + m.Body
	}
	if u.Scheme == "discord" {
		params["splitlines"] = "no"
	}
	if err := panics.Catch(func() error { return s.Send(m.Body, &params) }); err != nil {
		return redact(err, rawURL)
	}
	return nil
}
