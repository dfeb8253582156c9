//go:build integration

package server_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestPostgresRotation(t *testing.T) {
	ctx := t.Context()
	st := server.Storage{Data: server.DataDir(t.TempDir()), DatabaseURL: services.Postgres(t).DSN, RootKeyFile: writeRootKey(t)}
	_, err := readyLine(t, st)
	noError(t, err)

	elsewhere := st
	elsewhere.Data = server.DataDir(t.TempDir())
	want, err := server.RotateTLSKey(ctx, server.Rotation{Storage: elsewhere})
	noError(t, err)
	rotation := server.Rotation{Storage: elsewhere, NewKeyFile: writeRootKey(t)}
	noError(t, server.RotateRootKey(ctx, rotation))
	noError(t, server.RotateRootKey(ctx, rotation))
	_, err = readyLine(t, st)
	wantRefusal(t, err, "is not the root key")
	st.RootKeyFile = rotation.NewKeyFile
	if line, err := readyLine(t, st); err != nil || !strings.Contains(line, want) {
		t.Errorf("the replica started with %q, %v; want the fingerprint %s", line, err, want)
	}

	t.Log("a running replica prevents a rotation, and stops if it has missed one")
	err = server.Run(ctx, configOn(t, st), func(ctx context.Context, s *server.Server) error {
		awaitLeader(t, s)
		wantRefusal(t, server.RotateRootKey(ctx, server.Rotation{Storage: st, NewKeyFile: writeRootKey(t)}), "stop all of them")
		current, next := readRootKey(t, st.RootKeyFile), readRootKey(t, writeRootKey(t))
		return s.Store.Update(ctx, func(tx store.Tx) error { return current.Rotate(tx, next) })
	})
	wantRefusal(t, err, secrets.ErrWrongKey.Error())
}

func awaitLeader(t *testing.T, s *server.Server) {
	wait.NoError(t, "the replica leads", func() error {
		return s.Store.View(t.Context(), func(r store.Reader) error {
			lease, err := r.Blob("lease/leader")
			if err == nil && strings.Contains(string(lease), `"name":""`) {
				return errors.New("the lease is vacant")
			}
			return err
		})
	})
}
