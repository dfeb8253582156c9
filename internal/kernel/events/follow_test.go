//nolint:forbidigo // the example program prints
package events

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/internal/testkit/wait"
)

// follow prints changes to tenants and their machines.
func follow(ctx context.Context, url, token string) error {
	nc, err := nats.Connect(url, nats.Token(token), nats.MaxReconnects(-1))
	if err != nil {
		return err
	}
	defer nc.Close()
	js, err := jetstream.New(nc)
	if err != nil {
		return err
	}
	consumer, err := js.CreateOrUpdateConsumer(ctx, "freehold", jetstream.ConsumerConfig{
		Durable:        "my-program",
		FilterSubjects: []string{"freehold.tenant.>", "freehold.machine.>", "freehold.log._.GAP"},
	})
	if err != nil {
		return err
	}
	messages, err := consumer.Messages()
	if err != nil {
		return err
	}
	defer messages.Stop()
	for {
		message, err := messages.Next(jetstream.NextContext(ctx))
		if err != nil {
			return err
		}
		var change struct {
			Type, Kind, Scope, Name string
			Revision                int64
		}
		if err := json.Unmarshal(message.Data(), &change); err != nil {
			return err
		}
		fmt.Println(change.Revision, change.Type, change.Kind, change.Scope, change.Name)
		if err := message.Ack(); err != nil {
			return err
		}
	}
}

// The example in the how-to guide works, and resumes after it is killed.
func TestHowToExample(t *testing.T) {
	page, err := os.ReadFile("../../../docs/how-to/follow-changes.md")
	if err != nil {
		t.Fatal(err)
	}
	source, err := os.ReadFile("follow_test.go")
	if err != nil {
		t.Fatal(err)
	}
	_, code, _ := strings.Cut(string(page), "// follow prints")
	code, _, _ = strings.Cut(code, "```")
	if code == "" || !strings.Contains(string(source), code) {
		t.Fatal("the page and this file have different programs")
	}
	f := newFixture(t)
	f.touch("tenant", "a")
	f.start()
	wait.NoError(t, "the publisher has created the stream", f.lastError)
	c := startChild(t, "follow", "nats://"+f.service.Address(), strings.ReplaceAll(validToken, " ", "+"))
	for _, want := range []string{"ADDED Tenant  a", "MODIFIED Tenant  a"} {
		if line := c.line(t); !strings.HasSuffix(line, want) {
			t.Errorf("%q, want %q", line, want)
		}
		f.touch("tenant", "a")
	}
	c.Kill()
	// A message for the dead process would be delivered again only after 30 seconds.
	js := f.asPublisher()
	wait.Until(t, "NATS has dropped the pull request", func() (any, bool) {
		consumer, err := js.Consumer(t.Context(), "freehold", "my-program")
		return err, err == nil && consumer.CachedInfo().NumWaiting == 0
	})
	f.touch("tenant", "b")
	c = startChild(t, "follow", "nats://"+f.service.Address(), strings.ReplaceAll(validToken, " ", "+"))
	for !strings.HasSuffix(c.line(t), "ADDED Tenant  b") {
	}
}
