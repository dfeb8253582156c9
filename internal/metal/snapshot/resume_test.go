//go:build integration

package snapshot_test

import (
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestUploadResumesAfterKill(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fx.upload(s.ID, fx.begin())
	const kills = 6
	for i := 0; i < kills; i++ {
		fx.close()
		// Kill the daemon during a request, or just after the response.
		request, afterResponse := 1+rand.IntN(3), rand.IntN(2) == 0
		cmd := exec.CommandContext(t.Context(), os.Args[0])
		cmd.Env = append(os.Environ(), childBase+"="+fx.base)
		killed := make(chan struct{})
		var once sync.Once
		seen := 0
		kill := func() { once.Do(func() { close(killed); cmd.Process.Kill() }) }
		fx.proxy.set(func() {
			fx.proxy.intercept = func(_ http.ResponseWriter, r *http.Request) bool {
				if r.Method != http.MethodPut {
					return false
				}
				fx.proxy.mu.Lock()
				seen++
				now := seen == request
				fx.proxy.mu.Unlock()
				if now && !afterResponse {
					kill()
				}
				return false
			}
			fx.proxy.after = func(r *http.Request) {
				if r.Method != http.MethodPut {
					return
				}
				fx.proxy.mu.Lock()
				now := seen == request
				fx.proxy.mu.Unlock()
				if now && afterResponse {
					kill()
				}
			}
		})
		completed := fx.completed(kill)
		var daemon *proctest.Process
		fx.proxy.set(func() { daemon = proctest.Start(t, cmd) })
		err := daemon.Wait()
		select {
		case <-killed:
		default:
			t.Fatalf("round %d: daemon exited before it was killed: %v", i, err)
		}
		select {
		case <-completed:
			i = kills // nothing is left to be sent
		default:
		}
		fx.proxy.set(func() { fx.proxy.intercept, fx.proxy.after = nil, nil })
		fx.start()
		got := fx.wait(s.ID, func(metalv1.Snapshot) bool { return true })
		for _, p := range got.Artifacts[0].Parts {
			// Recorded parts must not be sent again.
			fx.proxy.set(func() { fx.proxy.put[strconv.Itoa(p.Number)] = -1000 })
		}
	}
	fx.startReconciler()
	got := fx.wait(s.ID, finished)
	for n := 1; n <= parts; n++ {
		if sent := fx.proxy.sent(n); sent < 0 && sent != -1000 {
			t.Errorf("part %d was sent %d times more after it was recorded", n, sent+1000)
		}
	}
	if got.Status == metalv1.SnapshotFailed && strings.Contains(got.Error.Message, "start a new multipart upload") {
		// The daemon was killed after completing the upload but before recording that.
		u := fx.begin()
		fx.upload(s.ID, u)
		got = fx.wait(s.ID, finished)
	}
	fx.verify(got)
}

// completed closes the returned channel and calls then once the last object is complete, which may
// be before the last kill.
func (fx *fixture) completed(then func()) <-chan struct{} {
	done := make(chan struct{})
	fx.proxy.set(func() {
		fx.proxy.modifyResponse = func(r *http.Response) error {
			if r.Request.Method == http.MethodPost && strings.HasSuffix(r.Request.URL.Path, "/initrd") && r.StatusCode == http.StatusOK {
				select {
				case <-done:
				default:
					close(done)
					then()
				}
			}
			return nil
		}
	})
	return done
}
