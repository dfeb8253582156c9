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

// backlog is roughly how many revisions the child writes ahead of its publisher.
const backlog = 50

// writeAndPublish writes and publishes until it is killed, printing a line for each change.
func writeAndPublish(dir string) error {
	ctx := context.Background()
	s, err := sqlite.Open(ctx, filepath.Join(dir, "store.db"), sqlite.Options{Kinds: logged})
	if err != nil {
		return err
	}
	var written atomic.Int64
	c := configOf(s, dir)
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
					<-time.After(time.Millisecond) // let the publisher catch up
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
