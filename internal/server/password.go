package server

import (
	"context"
	"crypto/rand"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/settings"
)

// ResetPassword gives the named user a random password and returns it. With SQLite, it fails if a
// server is running.
func ResetPassword(ctx context.Context, storage Storage, name string) (password string, err error) {
	if err := storage.requireDatabase(ctx); err != nil {
		return "", err
	}
	logger, err := settings.Logger("warn")
	if err != nil {
		return "", err
	}
	defer func() { err = explainDamage(err) }()
	st, err := storage.openStore(ctx, kinds(), logger)
	if err != nil {
		return "", err
	}
	defer func() { _ = st.Close() }()
	if storage.DatabaseURL == "" {
		if err := verifyDatabase(ctx, storage.Data.database(), storage.checkKey); err != nil {
			return "", err
		}
	}
	users, err := identity.New(identity.Config{Store: audited(st), Logger: logger})
	if err != nil {
		return "", err
	}
	password = rand.Text()
	return password, users.SetPassword(ctx, name, password)
}
