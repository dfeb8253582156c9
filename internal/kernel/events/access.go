package events

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"maps"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"

	"freehold.dev/freehold/api/meta"
)

// Caller is an authenticated client of the embedded server.
type Caller struct {
	Name      string
	ExpiresAt time.Time
}

// Authenticate returns the owner of a token, or an error if the token is invalid.
type Authenticate func(ctx context.Context, token string) (Caller, error)

const (
	authTimeout = 10 * time.Second
	// recheckInterval bounds how long a connection outlives a revoked token.
	recheckInterval = time.Second
	// publisherUser is the user name of the in-process publisher.
	publisherUser = "freehold publisher"
)

// subscriberPermissions allows only reading the stream, directly or through consumers.
func subscriberPermissions() *server.Permissions {
	const s = meta.EventStream
	return &server.Permissions{
		Subscribe: &server.SubjectPermission{Allow: []string{s + ".>", "_INBOX.>"}},
		Publish: &server.SubjectPermission{Allow: []string{
			"$JS.API.INFO", "$JS.API.STREAM.NAMES", "$JS.API.STREAM.INFO." + s, "$JS.API.STREAM.MSG.GET." + s,
			"$JS.API.DIRECT.GET." + s, "$JS.API.DIRECT.GET." + s + ".>",
			"$JS.API.CONSUMER.CREATE." + s, "$JS.API.CONSUMER.CREATE." + s + ".>", "$JS.API.CONSUMER.DURABLE.CREATE." + s + ".>",
			"$JS.API.CONSUMER.INFO." + s + ".>", "$JS.API.CONSUMER.NAMES." + s, "$JS.API.CONSUMER.LIST." + s,
			"$JS.API.CONSUMER.DELETE." + s + ".>", "$JS.API.CONSUMER.MSG.NEXT." + s + ".>",
			"$JS.ACK." + s + ".>", "$JS.FC." + s + ".>",
		}},
	}
}

// authenticator admits holders of API tokens and the in-process publisher.
type authenticator struct {
	authenticate Authenticate
	// secret is the publisher's password.
	secret string

	mu     sync.Mutex
	tokens map[uint64]string // by connection ID
}

func newAuthenticator(a Authenticate) *authenticator {
	return &authenticator{authenticate: a, secret: rand.Text(), tokens: map[uint64]string{}}
}

// Check implements [server.Authentication].
func (g *authenticator) Check(c server.ClientAuthentication) bool {
	o := c.GetOpts()
	if c.Kind() != server.CLIENT {
		return false
	}
	if o.Username == publisherUser {
		return subtle.ConstantTimeCompare([]byte(o.Password), []byte(g.secret)) == 1
	}
	token := o.Token
	if token == "" {
		token = o.Password
	}
	caller, err := g.check(context.Background(), token) // NATS provides no context
	if err != nil {
		return false
	}
	c.RegisterUser(&server.User{Username: caller.Name, Permissions: subscriberPermissions(), ConnectionDeadline: caller.ExpiresAt})
	g.mu.Lock()
	defer g.mu.Unlock()
	g.tokens[c.GetID()] = token
	return true
}

func (g *authenticator) check(ctx context.Context, token string) (Caller, error) {
	ctx, cancel := context.WithTimeout(ctx, authTimeout)
	defer cancel()
	return g.authenticate(ctx, token)
}

// disconnectRevoked periodically disconnects clients with invalid tokens, until ctx is done.
func (g *authenticator) disconnectRevoked(ctx context.Context, s *server.Server) {
	ticker := time.NewTicker(recheckInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		for id, token := range g.connected() {
			if s.GetClient(id) == nil {
				g.forget(id)
			} else if _, err := g.check(ctx, token); err != nil {
				_ = s.DisconnectClientByID(id) // it may have disconnected already
				g.forget(id)
			}
		}
	}
}

func (g *authenticator) connected() map[uint64]string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return maps.Clone(g.tokens)
}

func (g *authenticator) forget(id uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.tokens, id)
}
