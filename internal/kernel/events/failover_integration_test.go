//go:build integration

package events

import (
	"encoding/json"
	"testing"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/testkit/services"
)

func (f *fixture) usePostgres(db *services.Database) {
	f.t.Helper()
	s, err := postgres.Open(f.t.Context(), db.DSN, sqlstore.Options{Kinds: logged})
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { _ = s.Close() })
	f.use(s)
}

func TestGapAfterFailover(t *testing.T) {
	for name, partly := range map[string]bool{"Published": false, "PartlyPublished": true} {
		t.Run(name, func(t *testing.T) {
			f := &fixture{t: t, dir: t.TempDir()}
			primary := services.Postgres(t)
			f.usePostgres(primary)
			f.touch("tenant", "kept")
			standby := primary.Standby()
			standby.Promote()
			f.touch("tenant", "lost-1", "lost-2")
			f.start()
			published := len(f.follow(f.connect()))
			if partly {
				// End the stream with the first of the two messages of the lost revision.
				first := f.logged()[1]
				data, err := json.Marshal(first)
				if err != nil {
					t.Fatal(err)
				}
				if _, err := f.asPublisher().Publish(t.Context(), subjectOf(first), data); err != nil {
					t.Fatal(err)
				}
				published++
			}
			f.stop()

			f.usePostgres(standby)
			f.touch("tenant", "unpublished")
			gap := meta.Change{Type: meta.Gap, Revision: f.revision()}
			f.start()
			nc := f.connect()
			read(t, nc, gap) // The GAP must not wait for another change.
			f.touch("tenant", "after")
			got := f.follow(nc)[published:]
			if len(got) != 2 || got[0] != gap || got[1].Name != "after" {
				t.Errorf("got %+v, want a GAP and one change", got)
			}
		})
	}
}
