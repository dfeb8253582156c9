package migrations

import (
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

func TestServerMovesOnlyLive(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		const remedy = "migrate the VM live"
		f.h1.SetCaller(f.id)
		f.await(f.migrate("web", "cold"), atlasv1.MigrationFailed, remedy)
		f.wantSettled("web", "h1")

		f.h2.FailMigrations(&metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonLiveTimeout})
		f.allowReboot("h1", true)
		f.drain("h1", true)
		f.awaitDrain("h1", remedy)
		f.endDrain("h1")
		f.wantSettled("web", "h1")

		f.h2.FailMigrations(nil)
		f.await(f.migrate("web", "live"), atlasv1.MigrationCompleted, "")
		f.wantSettled("web", "h2")
	})
}

func TestColdMigrationThatAwaitsItsSourceCanBeCanceled(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.h1.SetDown(true)
		name := f.migrate("web", "cold")
		f.await(name, atlasv1.MigrationCopying, "waiting for host h1 to respond")
		f.delete(atlas.Migrations.Kind, name)
		f.awaitRemoval(name)
		f.wantSettled("web", "h1")
	})
}
