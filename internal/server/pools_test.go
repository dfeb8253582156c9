package server_test

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestNoResponseHasTheKeyOfAStoragePool(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	s := servertest.New(t)
	c := s.RawClient(t, s.Token)
	call := func(method, path string, body any, want string) string {
		t.Helper()
		resp := c.Open(t.Context(), method, "/api/v1/"+path, body)
		defer resp.Body.Close()
		data, err := io.ReadAll(resp.Body)
		text := string(data)
		if err != nil || !strings.Contains(text, want) || strings.Contains(text, atlastest.CephKey) || strings.Contains(text, `"key":`) {
			t.Fatalf("%s %s: got %s and the error %v, want %q and no key", method, path, text, err, want)
		}
		return text
	}
	set := func(key string) string {
		const format = `{"items": [{"kind": "StoragePool", "name": "ceph",
			"spec": {"driver": "ceph", "ceph": {"monitors": ["127.0.0.1"], "pool": "rbd", "user": "u", "key": %q}}}]}`
		return fmt.Sprintf(format, key)
	}
	call(http.MethodPost, "manifests?dryRun=true", set(atlastest.CephKey), "created")
	call(http.MethodPost, "manifests", set(atlastest.CephKey), "created")
	call(http.MethodPost, "manifests", set(atlastest.CephKey), "unchanged")
	call(http.MethodPost, "manifests?dryRun=true", set("B"+atlastest.CephKey), "configured")
	call(http.MethodPost, "manifests", set(atlastest.CephKey+"!"), "spec.ceph.key")
	call(http.MethodGet, "manifests?includeSensitive=true", nil, "spec.ceph.key is left out")
	call(http.MethodGet, "storage-pools", nil, "127.0.0.1")
	call(http.MethodGet, "audit", nil, "create-storage-pool")
	wait.Until(t, "the pool reports the missing commands", func() (string, bool) {
		text := call(http.MethodGet, "storage-pools/ceph", nil, `"shared":true`)
		return text, strings.Contains(text, "NotInstalled")
	})

	watch := c.Open(t.Context(), http.MethodGet, "/api/v1/storage-pools/ceph?watch=true", nil)
	defer watch.Body.Close()
	event, err := bufio.NewReader(watch.Body).ReadString('\n')
	if err != nil || !strings.Contains(event, "127.0.0.1") || strings.Contains(event, `"key":`) {
		t.Errorf("got the event %s and the error %v", event, err)
	}
}
