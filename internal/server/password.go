package server

import (
	"context"
	"crypto/rand"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/settings"
)

// ResetPassword gives the named user a random password and returns it. It fails if a server is
// running on dir.
func ResetPassword(ctx context.Context, dir DataDir, name string) (password string, err error) {
	if err := dir.requireDatabase(); err != nil {
		return "", err
	}
	logger, err := settings.Logger("warn")
	if err != nil {
		return "", err
	}
	defer func() { err = explainDamage(err) }()
	st, err := dir.openStore(ctx, kinds(), logger)
	if err != nil {
		return "", err
	}
	defer func() { _ = st.Close() }()
	if err := verifyDatabase(ctx, dir.database(), dir.rootKey()); err != nil {
		return "", err
	}
	users, err := identity.New(identity.Config{Store: audited(st), Logger: logger})
	if err != nil {
		return "", err
	}
	password = rand.Text()
	return password, users.SetPassword(ctx, name, password)
}
