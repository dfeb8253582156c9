package events

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
)

// backlog is about how many revisions a plane that is to be killed writes ahead of what it publishes.
const backlog = 50

// writeAndPublish is a plane that changes something all the time. It prints a line for each change.
func writeAndPublish(folder string) error {
	ctx := context.Background()
	s, err := sqlite.Open(ctx, filepath.Join(folder, "store.db"), sqlite.Options{Kinds: logged})
	if err != nil {
		return err
	}
	var written atomic.Int64
	c := configOf(s, folder)
	c.Registry = prometheus.NewRegistry()
	service, err := New(c)
	if err != nil {
		return err
	}
	failed := make(chan error)
	go func() { failed <- service.Run(ctx) }()
	for i := range 4 {
		go func() {
			for n := 0; ; n++ {
				for written.Load() > service.publisher.revision.Load()+backlog && n > 0 {
					<-time.After(time.Millisecond) // there is no use in dying before much is published
				}
				err := s.Update(ctx, func(tx store.Tx) error {
					written.Store(tx.Revision() + 1)
					errs := []error{touch(tx, "tenant", fmt.Sprint("t-", i))}
					for j := range n % 4 {
						errs = append(errs, touch(tx, "group", fmt.Sprintf("t-%d/g-%d", i, j)))
					}
					return errors.Join(errs...)
				})
				if err != nil {
					failed <- err
					return
				}
				fmt.Fprintln(os.Stdout, i, n)
			}
		}()
	}
	return <-failed
}
