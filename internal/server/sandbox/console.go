package sandbox

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"

	"golang.org/x/crypto/bcrypt"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
)

const simulationNotice = "Talos and Kubernetes are simulated here: kubectl works, but pods do not run. Streams are real."

// passwordFile keeps the generated password of devUser, so that every start can print it.
const passwordFile = "admin-password"

// savedPassword returns the password that an earlier start generated, or a new one.
func savedPassword(data server.DataDir) string {
	if saved, err := os.ReadFile(data.Join(passwordFile)); err == nil && len(saved) > 0 {
		return string(saved)
	}
	return rand.Text()
}

// consoleLogin returns a line that says how to log in to the console. If generated is the current
// password of devUser, it is saved and included in the line.
func (s *sandbox) consoleLogin(ctx context.Context, generated string) (string, error) {
	var hash string
	err := s.Store.View(ctx, func(r store.Reader) error {
		user, err := identity.Users.Get(r, devUser)
		if err == nil {
			hash = user.Spec.PasswordHash
		}
		return err
	})
	if err != nil {
		return "", fmt.Errorf("read the user %q: %w", devUser, err)
	}
	line := fmt.Sprintf("Console: %s  user: %s  password: ", s.URL, devUser)
	isCurrent := bcrypt.CompareHashAndPassword([]byte(hash), []byte(generated)) == nil
	if isCurrent {
		return line + generated, atomicfile.Write(s.config.Data.Join(passwordFile), []byte(generated), 0o600)
	}
	return line + "unchanged; to reset it, stop the sandbox and run: freehold reset-password --data " + fspath.Quote(string(s.config.Data)), nil
}
