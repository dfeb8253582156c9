//go:build integration && soak

//soak:part server-faults

package test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestKilledRotation kills rotations at random points. Each time, the server must start unaided, and
// be trusted by a client that has pinned its first key.
func TestKilledRotation(t *testing.T) {
	const rounds, secrets = 60, 100
	p := startServer(t, t.TempDir())
	first := p.fingerprint
	for i := range secrets {
		p.want(http.StatusCreated, "POST", "/api/v1/secrets", fmt.Sprintf(`{"metadata": {"name": "s%[1]d"}, "spec": {"name": "s%[1]d", "value": "v"}}`, i))
	}
	stop := func() {
		if err := p.Stop(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
	}
	for key, file := range map[string]string{"root-key": "root.key", "tls-key": "tls.key"} {
		stop()
		started := time.Now()
		proctest.Run(t, proctest.Command(t, "freehold", "rotate", key, "--data", p.dir))
		duration := time.Since(started)
		p.boot(t)
		rotated := 0
		for range rounds {
			stop()
			before, _ := os.ReadFile(filepath.Join(p.dir, file))
			rotation := proctest.Start(t, proctest.Command(t, "freehold", "rotate", key, "--data", p.dir))
			<-time.After(duration/2 + rand.N(duration*2/3))
			rotation.Kill()
			p.boot(t)
			if after, _ := os.ReadFile(filepath.Join(p.dir, file)); string(after) != string(before) {
				rotated++
			}
			c, err := client.New(client.Config{Server: p.url, Fingerprint: first, Token: p.token})
			if err == nil {
				_, err = c.Whoami(t.Context())
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		t.Logf("%d of %d killed rotations of the %s took effect", rotated, rounds, key)
	}
	// A rotation fails if any stored secret cannot be decrypted.
	stop()
	proctest.Run(t, proctest.Command(t, "freehold", "rotate", "root-key", "--data", p.dir))
}
